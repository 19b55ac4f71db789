-- The version of each owner. `change` tells two changes with the same number apart.
CREATE TABLE {s}.owners (
    owner bytea PRIMARY KEY,
    version bigint NOT NULL,
    change bigint NOT NULL
);

-- The rows of all declared tables. A key is `key || tail`, because an index entry is limited.
-- The server writes `name`, `tbl` and `details` for the views, and never reads them.
CREATE TABLE {s}.items (
    owner bytea NOT NULL,
    key bytea NOT NULL,
    tail_hash bytea NOT NULL,
    tail bytea NOT NULL,
    value bytea NOT NULL,
    is_small boolean NOT NULL,
    expires bigint,
    name text,
    tbl smallint,
    peer text,
    details jsonb,
    PRIMARY KEY (owner, key, tail_hash)
);
CREATE INDEX items_by_key ON {s}.items (key);
CREATE INDEX items_by_peer ON {s}.items (peer) WHERE peer IS NOT NULL;
CREATE INDEX items_by_expiry ON {s}.items (expires) WHERE expires IS NOT NULL;

-- Archived messages. A record without a value is a removal.
CREATE TABLE {s}.records (
    owner bytea NOT NULL,
    micros bigint NOT NULL,
    dedup bigint NOT NULL,
    value bytea,
    name text,
    peer text,
    body text,
    stanza_at integer,
    stanza_bytes integer,
    PRIMARY KEY (owner, micros, dedup)
);
CREATE INDEX records_by_age ON {s}.records (micros);

CREATE TABLE {s}.state (
    name text PRIMARY KEY,
    value text NOT NULL
);
INSERT INTO {s}.state VALUES ('phase', 'unused');

CREATE VIEW {s}.accounts AS
SELECT name AS jid,
       split_part(name, '@', 1) AS username,
       split_part(name, '@', 2) AS domain,
       details ->> 'ban_reason' IS NOT NULL AS is_banned,
       details ->> 'ban_reason' AS ban_reason
FROM {s}.items
WHERE tbl = 1 AND details ->> 'is_being_removed' = 'false';

CREATE VIEW {s}.contacts AS
SELECT name AS account,
       details ->> 'jid' AS contact,
       max(details ->> 'name') AS name,
       coalesce(max(details ->> 'groups'), '[]')::jsonb AS groups,
       coalesce(max(details ->> 'subscription'), 'none') AS subscription
FROM {s}.items
WHERE tbl IN (2, 3) AND details IS NOT NULL
GROUP BY owner, items.name, details ->> 'jid'
HAVING bool_or(tbl = 2);

CREATE VIEW {s}.rooms AS
SELECT name AS jid,
       details ->> 'name' AS name,
       (details ->> 'is_public')::boolean AS is_public,
       (details ->> 'is_members_only')::boolean AS is_members_only
FROM {s}.items
WHERE tbl = 13 AND details IS NOT NULL;

CREATE VIEW {s}.messages AS
SELECT name AS archive,
       to_timestamp(micros / 1000000.0) AS time,
       peer,
       body,
       convert_from(substring(value FROM stanza_at FOR stanza_bytes), 'UTF8') AS stanza,
       owner,
       micros
FROM {s}.records
WHERE value IS NOT NULL;
