# The application tests/fixtures/shop and the host's PostgreSQL, in one spec file.
# shellcheck shell=bash

# shellcheck source=tests/transcripts/cluster/updates.bash
. "$REPOSITORY/tests/transcripts/cluster/updates.bash"

programs=$(printf '%s\n' /usr/lib/postgresql/*/bin/initdb | sort -V | tail -n 1 | xargs dirname)
copy_program "$programs/psql" "$SCRATCH/psql"

import_postgres() {
    local files
    files=$(ldd "$programs"/{postgres,initdb} | grep -o '/[^ :]*' | sort -u | xargs)
    cat >"$SCRATCH/start" <<SCRIPT
export PGDATA=/data/pg
if [ ! -e /data/pg/PG_VERSION ]; then
    $programs/initdb --auth trust --no-locale --wal-segsize 1 --no-sync >/dev/null && sync || exit
    echo 'host all all all trust' >>/data/pg/pg_hba.conf
fi
exec $programs/postgres -h '*' -k '' -c shared_buffers=16MB
SCRIPT
    "$REPOSITORY/tests/fixtures/make-container" "install -d -m 777 data; cp $SCRATCH/start .
        cp -rL --parents $files ${programs%/bin}/lib/{plpgsql,dict_snowball}.so /usr/share/postgresql ." \
        '"Cmd": ["sh", "/start"], "User": "app", "StopSignal": "SIGINT"' | blixard image import postgres - >/dev/null
}

# release VERSION: imports that version as the image `shop`.
release() {
    "$REPOSITORY/tests/fixtures/make-container" "mkdir -p www/cgi-bin; echo $1 >version
        cp $REPOSITORY/tests/fixtures/shop www/cgi-bin/notes; cp -r $SCRATCH/psql/* ." '"Cmd": ["/www/cgi-bin/notes"]' |
        blixard image import --update shop - >/dev/null
}

# write_spec ATTRIBUTE...: gives the application these. Its line comes first, although it starts last.
write_spec() {
    local checks='check-every=1s check-rise=1'
    printf '%s\n' \
        "vm name=web image=shop memory=160M disk=200M after=db http=80 public=yes $*" \
        "    check=http:80/cgi-bin/notes $checks" \
        "vm name=db image=postgres memory=256M disk=400M mount=data:/data check=tcp:5432 $checks" \
        'volume name=data size=200M' >"$SCRATCH/shop.blx"
}

# Notes the rows that must survive, and deploys the file. Its errors are also in $SCRATCH/failure.
up() {
    local status=0
    if [ -n "${writer-}" ]; then
        eventually has_more_rows "$(wc -l <"$SCRATCH/acknowledged")"
        kept_rows >"$SCRATCH/expected"
    fi
    blixard up "$SCRATCH/shop.blx" 2>"$SCRATCH/failure" || status=$?
    cat "$SCRATCH/failure"
    return $status
}

# The acknowledged rows, without those that a revert of the database was meant to discard.
kept_rows() { touch "$SCRATCH/discarded"; grep -vxFf "$SCRATCH/discarded" "$SCRATCH/acknowledged" | sort; }

stored_rows() { guest web '/psql -h db.blixard -U app -d postgres -Atc "SELECT id FROM notes"' | sort; }

# Prints the rows from before the last `up` that the database lacks.
lost_rows() { stored_rows >"$SCRATCH/stored"; comm -23 "$SCRATCH/expected" "$SCRATCH/stored"; }

# Runs the command that the failure has printed for the database.
revert_database() {
    eval "$(grep 'snapshot revert db' "$SCRATCH/failure")" || return
    grep -vxFf "$SCRATCH/expected" "$SCRATCH/acknowledged" >"$SCRATCH/discarded"
    eventually ask
}
