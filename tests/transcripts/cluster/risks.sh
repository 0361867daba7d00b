# The tasks of docs/cluster/risks.md, and one write through every frontend.
$ export no_proxy='*'; lab stop alpha; lab start alpha --http 127.0.0.1:5680; eventually has . quorum yes
$ cat risks; value . risks
name  subject  message
0

# A risk appears in the reply, the list, the count, the metric and its object's status.
$ blixard plan create nightly dir=$SCRATCH/backups every=daily 2>&1 | grep -c verify-every=
1
$ follow cluster/risks.md#see-what-you-may-regret; grep -o '^unverified *plan nightly' $SCRATCH/output; value . risks
unverified  plan nightly
1
$ grep 'risks{name="unverified"}' metrics; grep -c '^warning .*verify-every=' backups/nightly/status
blixard_cluster_risks{name="unverified"} 1
1
$ follow cluster/risks.md#accept-a-risk; grep -c '^unverified' $SCRATCH/output; value . risks
1
1
$ echo accept name=unverified plan=nightly > risks; value . risks; jq -r '.[] | "\(.subject) \(.accepted)"' risks.json
0
plan nightly true
$ echo unaccept name=unverified plan=nightly > risks; blixard plan set nightly verify-every=weekly; value . risks
0
$ blixard plan delete nightly

# A running guest writes to its volume after a snapshot.
$ blixard volume create pgdata size=8M; blixard launch tiny db memory=128M disk=8M volume=pgdata >/dev/null
$ blixard snapshot create db monday >/dev/null; blixard exec -n db -- sh -c 'echo tuesday | dd of=/dev/vdb conv=fsync' 2>/dev/null
$ revert() { { echo "revert name=monday $*" >&3; cat <&3; } 3<> vms/db/call; }; data() { eventually blixard exec -n db -- true; blixard exec -n db -- head -c 7 /dev/vdb | tr '\0' -; echo; }
$ revert preview=yes | tee $SCRATCH/preview; data
loss ...pgdata...
done
tuesday
$ sed -n 's/^loss //p' $SCRATCH/preview > $SCRATCH/loss; token=$(blixard token issue root 2>/dev/null)
$ post() { curl -sS -H "Authorization: Bearer $token" --data-binary "$1" 127.0.0.1:5680/tree/vms/db/call; }
$ post 'revert name=monday preview=yes' | diff - $SCRATCH/preview
$ revert | sed -n 's/^warning //p' | diff - $SCRATCH/loss; data
-------
$ post 'revert name=monday' | sed -n 's/^warning //p' | diff - $SCRATCH/loss
$ follow cluster/risks.md#answer-the-question-before-a-loss; sed -n 's/^blixard: warning: //p' $SCRATCH/output | diff - $SCRATCH/loss

# With protect=yes, the revert first saves the newer data. Only the last such snapshot stays.
$ data; blixard exec -n db -- sh -c 'echo protect | dd of=/dev/vdb conv=fsync' 2>/dev/null; blixard volume set pgdata protect=yes
-------
$ saved() { grep -o 'before-revert[^ ]*' vms/db/snapshots/list; }
$ blixard snapshot revert db monday 2>&1 | grep -c before-revert; data
1
-------
$ blixard snapshot revert db $(saved) >/dev/null 2>&1; data; is_single() { [ "$(saved | wc -l)" = 1 ]; }; eventually is_single
protect

$ here="1i cd $PWD"$'\n'; follow interfaces/calls.md#preview-a-write; cut -d ' ' -f 1 $SCRATCH/output; fails has . history-keep 0
loss
done
$ blixard volume set pgdata protect=no; clean_up
