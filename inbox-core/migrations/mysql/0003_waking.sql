-- 1: the message need not wait out its delay when its handler works again.
ALTER TABLE inbox_attempts ADD COLUMN is_wakeable INT NOT NULL DEFAULT 0;
