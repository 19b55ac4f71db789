-- The last change of each other node that has changed the owner, the latest first. A node that has
-- lost the answer to a commit finds its change here, however often the owner has changed since.
ALTER TABLE {s}.owners ADD COLUMN earlier bigint[];
