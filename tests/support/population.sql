-- For psql: copies the accounts whose names begin with c0000000, until :schema has :circles such groups.
SET search_path = :schema;
CREATE TEMPORARY TABLE copies AS
SELECT name AS original, circle, jid, substring(sha256(jid::bytea) FOR 16) AS id
FROM (SELECT name FROM items WHERE tbl = 1 AND name LIKE 'c0000000%') AS first,
     generate_series(1, :circles - 1) AS number,
     concat('c', lpad(number::text, 7, '0')) AS circle,
     replace(name, 'c0000000', circle) AS jid;
CREATE TEMPORARY TABLE first_items AS
SELECT *, encode(key, 'escape') AS key_text FROM items WHERE name LIKE 'c0000000%';
CREATE TEMPORARY TABLE first_records AS SELECT * FROM records WHERE name LIKE 'c0000000%';
ANALYZE copies, first_items, first_records;

INSERT INTO owners SELECT id, 1, 1 FROM copies;
SELECT format('INSERT INTO %1$s SELECT %2$s FROM copies JOIN first_%1$s ON name = original',
    table_name,
    string_agg(CASE column_name
        WHEN 'owner' THEN 'id'
        WHEN 'name' THEN 'jid'
        WHEN 'peer' THEN $$replace(peer, 'c0000000', circle)$$
        WHEN 'key' THEN $$decode(replace(key_text, 'c0000000', circle), 'escape')$$
        ELSE column_name::text END, ', ' ORDER BY ordinal_position))
FROM information_schema.columns
WHERE table_schema = :'schema' AND table_name IN ('items', 'records')
GROUP BY table_name \gexec
ANALYZE owners, items, records;
