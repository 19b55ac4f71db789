#!/bin/bash
mkdir -p "$HOME/.config/gajim"
/usr/bin/python3 - <<'END'
import json
import os
import sqlite3

jid = os.environ["JID"]
user, domain = jid.split("@")
account = {
    "name": user,
    "account_label": "Romeo",
    "hostname": domain,
    "address": jid,
    "password": os.environ["PASSWORD"],
    "savepass": True,
    "active": True,
    "resource": "gajim",
}
settings = {
    "app": {"use_keyring": False, "check_for_update": False, "show_trayicon": False},
    "soundevents": {},
    "status_presets": {},
    "proxies": {},
    "plugins": {},
    "workspaces": {"de521566-425c-4191-a490-c659736407fb": {}},
}
base = sqlite3.connect(os.environ["HOME"] + "/.config/gajim/settings.sqlite")
base.execute("CREATE TABLE settings (name TEXT UNIQUE, settings TEXT)")
base.execute("CREATE TABLE account_settings (account TEXT UNIQUE, settings TEXT)")
for name, value in settings.items():
    base.execute("INSERT INTO settings VALUES (?, ?)", (name, json.dumps(value)))
whole = json.dumps({"account": account, "contact": {}, "group_chat": {}})
base.execute("INSERT INTO account_settings VALUES ('romeo', ?)", (whole,))
base.execute("PRAGMA user_version=5")
base.commit()
END
exec dbus-run-session -- /usr/bin/python3 /usr/bin/gajim
