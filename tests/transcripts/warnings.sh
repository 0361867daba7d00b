# A person is asked before a loss, and a script gets it as a warning.
$ exec 2>&1
# With job control, a shell gives the command its own process group, as an interactive one does.
$ person() { echo "$1" | script -qec "set -m; $2; exit" /dev/null | tr -d '\r' | grep -ao "$3"; }
$ on_terminal() { script -qec "$1; echo status \$?" /dev/null </dev/null | tr -d '\r' | grep -ao "$2"; }
$ blixard launch tiny db memory=64M disk=16M publish=8001:80; blixard launch tiny web memory=64M publish=8002:80
1
2
$ blixard volume create data size=8M; blixard vm attach db data; blixard snapshot create db monday; grep '^version' vms/db/status > $SCRATCH/version
monday
$ person n 'blixard snapshot revert db monday' 'volume.*data\|Revert? .y/N.\|not confirmed'; grep '^version' vms/db/status | cmp - $SCRATCH/version
volume...data
Revert? [y/N]
not confirmed
$ person y 'blixard snapshot revert db monday' 'Revert?\|warning.*data\|not confirmed'
Revert?
$ on_terminal 'blixard snapshot revert db monday' 'Revert?\|warning.*data\|status .*'
warning: ...data
status 0
$ person n 'blixard snapshot revert db monday --yes' 'Revert?\|warning'
warning
$ person n 'BLIXARD_YES=1 blixard snapshot revert db monday' 'Revert?\|warning'
warning
$ blixard snapshot revert db monday --no-wait; cat vms/db/wait
blixard: warning: ...data...
running

# One question covers all VMs, and a write without a loss gets none.
$ blixard set db web allow=22 allow=80 2>/dev/null; person n 'blixard set db web allow=443' 'Set?\|not confirmed'
Set?
not confirmed
$ grep -c 443 vms/db/spec vms/web/spec
vms/db/spec:0
vms/web/spec:0
[exit 1]
$ person n 'blixard set db web note=x; echo status $?' 'Set?\|status .*'
status 0

# The file commands preview the write, because ctl has no reply.
$ person n 'blixard write vms/db/ctl "set allow=80 # only this"' 'Set?\|not confirmed'
Set?
not confirmed
$ blixard write vms/db/ctl 'set allow=80' 2>&1 | grep -c 'warning: .*22'
1
$ blixard new vms name=far image=tiny node=nowhere
3
blixard: warning: ...nowhere...
$ blixard vm create near image=tiny node=nowhere
blixard: warning: ...nowhere...
4

# A loss in the report of apply is a question only for a person.
$ blixard export db | sed 's/ allow=[^ ]*//g' > $SCRATCH/older.blx
$ person n "blixard apply $SCRATCH/older.blx" 'Apply?\|not confirmed'
Apply?
not confirmed
$ on_terminal "blixard apply $SCRATCH/older.blx" 'Apply.*?\|warning: loss\|status .*'
warning: loss
status 0

# Risks are listed until they are accepted.
$ blixard risks | grep -c '^no-suitable-node  *vm \(far\|near\) '; blixard status | grep -c '^risks [1-9]'
2
1
$ blixard doctor --data $SCRATCH --listen "$BLIXARD" --json 2>/dev/null | jq -r '.[] | select(.check == "risks") | .level + ": " + .detail'
warning: the cluster has ... risks
$ unplaced() { blixard risks --json "$@" | jq -c '[.[] | select(.name == "no-suitable-node") | .object]'; }
$ blixard risks accept no-suitable-node vm far; unplaced; unplaced --all; blixard risks --all | grep -c 'vm far  *yes '
["near"]
["far","near"]
1
$ blixard risks accept no-suitable-node; unplaced; blixard risks unaccept no-suitable-node; unplaced
[]
["near"]
$ blixard risks unaccept no-suitable-node vms far; unplaced; blixard risks accept nonsense
["far","near"]
blixard: ...nonsense...
[exit 1]

# What only the client knows.
$ echo hunter2 | blixard secret set password; printf hunter2 | blixard secret set password
blixard: warning: the value ends with a newline...
$ printf 'two\nlines\n' | blixard secret set pem; echo trimmed | blixard secret set key hosts=api.example
$ blixard run true node=nowhere 2>&1 </dev/null | grep -c 'warning: .*nowhere'
1
$ head -c 1M /dev/urandom | blixard image import piped - 2>&1 | grep -o 'a raw disk from a pipe\|^ready'
a raw disk from a pipe
ready
$ blixard backup create web $SCRATCH/backups 2>&1 | grep -o 'has no disk'
has no disk
$ blixard user create ann role=operator uid=4242; blixard set web owner=ann; blixard start --all --no-wait 2>&1 | grep -o 'other users: ann'
other users: ann
$ echo vm name=app image=tiny env=DB_PASSWORD=x env=KEYBOARD=de | blixard apply - >/dev/null; blixard export >/dev/null
blixard: warning: the export has the values of DB_PASSWORD of app; ...
$ node=$(blixard node list -q); blixard node drain $node 2>&1 | grep -o 'still has . of its VMs'; blixard node undrain $node
still has ... of its VMs
