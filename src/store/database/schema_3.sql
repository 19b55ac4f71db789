-- A text that is in the stanza as it is, after the first `<body>`, is not stored again. `body` then
-- has the character 1, which XML forbids.
CREATE OR REPLACE VIEW {s}.messages AS
SELECT name AS archive,
       to_timestamp(micros / 1000000.0) AS time,
       peer,
       CASE body WHEN chr(1) THEN substring(stanza FROM '<body>([^<]*)') ELSE body END
           COLLATE "default" AS body,
       stanza,
       owner,
       micros
FROM (SELECT *, convert_from(substring(value FROM stanza_at FOR stanza_bytes), 'UTF8') AS stanza
      FROM {s}.records WHERE value IS NOT NULL) AS kept;
