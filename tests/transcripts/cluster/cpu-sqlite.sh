# SQLite writers in two commands, in a second VM and on the client, while their shares end at random.
$ RANDOM=${BLIXARD_TEST_SEED:-1}; mkdir $SCRATCH/app; launch one node=beta; launch two node=alpha
$ for vm in one two; do { echo /usr/bin/sqlite3; ldd /usr/bin/sqlite3 | grep -o '/[^ ]*'; } | tar -chT - 2>/dev/null | blixard exec $vm -- tar -xC /; done
$ cd $SCRATCH/app

# A writer prints the name of each row after its commit.
$ script='n=0; while test -e db; do n=$((n + 1)); sqlite3 -cmd ".timeout 9000" db "insert into t values('\''$0-$n'\'', randomblob(9000))" && echo $0-$n; sleep 0.3; done'
$ writer() { "${@:2}" sh -c "$script" $1-$round >>../acknowledged 2>>../errors & writers+=($!); }
$ start() { writers=(); writer a blixard cpu -n one --; writer b blixard cpu -n one --; writer c blixard cpu -n two --; writer d; for name in a b c d; do eventually grep ^$name-$round- ../acknowledged; done; }

# A command is hung up, terminated or killed, or the process that serves its share is killed.
$ signals=(HUP TERM KILL); end() { sleep 0.$((RANDOM % 10)); if ((RANDOM % 2)); then kill -KILL $(pgrep -P $1) $1; else kill -${signals[RANDOM % 3]} $1; fi; }
$ play() { start; first=$RANDOM; for n in 0 1 2 3; do end ${writers[(first + n) % 4]}; done; wait; }
$ is_unused() { ! ls -l /proc/[0-9]*/fd 2>/dev/null | grep "$SCRATCH/app"; }
$ check() { eventually is_unused; sqlite3 db 'pragma integrity_check'; comm -23 <(sort ../acknowledged) <(sqlite3 db 'select name from t' | sort); grep -E 'malformed|not a database' ../errors; rm db* ../acknowledged; }
$ for mode in delete wal; do sqlite3 db "pragma journal_mode=$mode; create table t(name primary key, data)"; for round in 1 2 3 4; do play 2>/dev/null; done; check; done
delete
ok
wal
ok
$ cd $SCRATCH/alpha/n; clean_up
