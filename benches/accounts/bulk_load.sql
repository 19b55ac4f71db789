-- For psql: adds many rows as a restore does, with the indexes built afterwards. With
-- `wal_level = minimal`, tables that were emptied in the same transaction are filled without a log.
\set ON_ERROR_STOP on
SET search_path = jabiru;
SET maintenance_work_mem = '1GB';
SET max_parallel_maintenance_workers = 0;
SET jit = off;
BEGIN;
CREATE TEMPORARY TABLE filled AS SELECT unnest('{owners, items, records}'::regclass[]) AS name;
CREATE TEMPORARY TABLE indexes AS
SELECT CASE WHEN indisprimary THEN format('ALTER TABLE %s DROP CONSTRAINT %s', name, conname)
            ELSE format('DROP INDEX %s', indexrelid::regclass) END AS removal,
       CASE WHEN indisprimary THEN format('ALTER TABLE %s ADD %s', name, pg_get_constraintdef(oid))
            ELSE pg_get_indexdef(indexrelid) END AS creation
FROM filled JOIN pg_index ON indrelid = name LEFT JOIN pg_constraint ON conindid = indexrelid;
SELECT removal FROM indexes \gexec
SELECT format('CREATE TEMPORARY TABLE kept AS TABLE %1$s; TRUNCATE %1$s;
               INSERT INTO %1$s TABLE kept; DROP TABLE kept', name) FROM filled \gexec
{rows}
SELECT creation FROM indexes \gexec
COMMIT;
VACUUM ANALYZE;
