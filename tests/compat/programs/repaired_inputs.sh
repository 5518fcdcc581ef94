# A map that resumes with repaired inputs, a retry that skips a dependent job, and a token that is revoked by name.
set -eu

field() { python -c "import json, sys; print(*(json.loads(line)$1 for line in sys.stdin))"; }

mkdir readings
echo 1 > readings/a
echo broken > readings/b
printf 'a\nb\n' > names
cat > reader.py <<'PY'
def read(name):
    return int(open(f"readings/{name}").read())
PY
blixard map --input readings reader.py:read names && exit 1
echo 10 > readings/a
echo 20 > readings/b
[ "$(blixard map --input readings --ignore-project-files --keep-order --json reader.py:read names | field '["result"]')" = '1 20' ]
[ "$(blixard map --input readings -k --json reader.py:read names | field '["result"]')" = '10 20' ]

blixard submit --id build --name build -- sh -c 'test "$BLIXARD_ATTEMPT" -gt 1'
blixard submit --id ship --name ship --after build -- true
blixard wait ship && exit 1
[ "$(blixard retry --name ship --state cancelled --json | field '["skipped"]["dependency"]')" = 1 ]
blixard retry --name build --pipeline --spread 1s
blixard wait ship

blixard token create laptop --scope read
blixard token revoke laptop
echo ok
