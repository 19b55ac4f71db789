hosts: [localhost, other.localhost]
loglevel: warning
acme:
  auto: false
listen:
  - { port: CLIENT_PORT, ip: 127.0.0.1, module: ejabberd_c2s }
  - port: HTTP_PORT
    ip: 127.0.0.1
    module: ejabberd_http
    request_handlers:
      /api: mod_http_api
s2s_access: none
auth_password_format: scram
# export2sql looks for an SQL database, and must give up soon
sql_query_timeout: 1 second
acl:
  admin:
    user: admin@other.localhost
api_permissions:
  console: { from: ejabberd_ctl, who: all, what: "*" }
  back end: { who: { acl: admin }, what: "*" }
modules:
  mod_admin_extra: {}
  mod_http_api: {}
  mod_last: {}
  mod_mam: { default: always }
  mod_muc:
    default_room_options: { allow_change_subj: false, mam: true, persistent: true, public_list: false }
  mod_muc_admin: {}
  mod_offline: {}
  mod_ping: {}
  mod_private: {}
  mod_roster: {}
  mod_shared_roster: {}
  mod_vcard: {}
