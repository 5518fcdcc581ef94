-- name: add_image
-- Store an image, unless the namespace already has :max_count.
INSERT INTO images (namespace, name, body, created_at, sandbox) SELECT :namespace, :name, :body, :now, :sandbox
WHERE (SELECT count(*) FROM images WHERE namespace = :namespace) < :max_count;

-- name: add_image_chunks
-- Keep the chunks of a snapshot's checkpoint for as long as its image exists.
INSERT INTO blob_refs (digest, namespace, owner)
SELECT c.value, i.namespace, 'image:' || i.name FROM images AS i CROSS JOIN json_each(:chunks) AS c
WHERE i.namespace = :namespace AND i.name = :name ORDER BY c.key
ON CONFLICT DO NOTHING;

-- name: find_image
-- One image by its name.
-- quick
SELECT name, body, created_at, sandbox FROM images WHERE namespace = :namespace AND name = :name;

-- name: list_images
-- The images of a namespace, whose number is limited.
SELECT name, body, created_at, sandbox FROM images WHERE namespace = :namespace ORDER BY name;

-- name: remove_image
-- Remove an image, and with it the references to its blobs.
DELETE FROM images WHERE namespace = :namespace AND name = :name RETURNING name;

-- name: delete_images_of_namespace
-- Remove all images of a closed namespace.
DELETE FROM images WHERE namespace = :name;
