# Daily backups, a pinned store ID, a paused restore, and the takeover of an object store.
set -eu

field() { python -c "import json, sys; print(json.load(sys.stdin)$1)"; }

serve() {
    : > address
    blixard serve --port 0 > address 2> server.log &
    until grep -q listening address; do kill -0 $!; sleep 0.1; done
}

trap 'kill $(jobs -p); wait' EXIT
mkdir bucket
export BLIXARD_STORAGE__BLOB_URL=file://$PWD/bucket
echo 'an order' > order
serve
original=$(blixard status --json | field '["cluster"]["store_id"]')
kill $!
wait $!
BLIXARD_STORAGE__ID=$original blixard submit --isolation minimal --id charge --input order -- cat order
for day in 1 2 3; do blixard backup --keep 2 daily; done
backups=(daily/*/)
[ ${#backups[@]} = 2 ]

export BLIXARD_STORAGE__DATA_DIR=$PWD/restored
blixard restore --paused "${backups[1]}"
BLIXARD_STORAGE__ID=$original blixard jobs && exit 1
[ $? = 2 ]
serve
blixard status --json | grep -q store_paused
[ "$(blixard store takeover --yes --json | field '["previous_owner"]')" = "$original" ]
[ "$(blixard job charge --json | field '["attempt"]')" = 0 ]
[ "$(blixard store resume --json | field '["was_paused"]')" = True ]
blixard wait charge
[ "$(blixard logs charge)" = 'an order' ]
echo ok
