# Continues services.sh. A VM has three backups on beta, and a second plan on gamma saves only another VM.
$ up one web disk=200M node=alpha 2>/dev/null; dir=$SCRATCH/backups; blixard plan create main dir=$dir node=beta vms=web >/dev/null 2>&1
$ save() { guest web "echo $1 >/note"; blixard plan run ${2:-main} >/dev/null 2>&1; }; note() { blixard cp $1:/note -; }; save first; save second; save third
$ read -r first second third < <(ls $dir/manifests | xargs); dashed=$(sed -E 's/@(....)(..)(..)T(..)(..)/@\1-\2-\3T\4:\5:/; s/.Z$//' <<<$second); note $dashed
blixard: web@2...-...:... is web@2...Z
second
$ blixard backup verify $dir --backup $dashed | sed "s/$second/second/"; note web@2
second ok
blixard: invalid time: both web@... and web@... match it; give more of it
[exit 1]

# It is deleted, and restored from the second. The third is passed over, and all stay in its history.
$ blixard delete --force web 2>/dev/null; blixard backup restore --plan main --backup $dashed >/dev/null 2>&1; blixard start web >/dev/null; note web@latest 2>&1 | sed "s/$second/second/; s/$third/third/"
blixard: web@latest is second
blixard: warning: third is newer, but is passed over...
second
$ save fourth; blixard dump web $SCRATCH/view >$SCRATCH/log 2>&1 & eventually grep ^ready $SCRATCH/log; (cd $SCRATCH/view/backups; cat 2*/note latest/note ${first:4:19}/note | xargs)
first second third fourth fourth first

# A plan that does not answer hides only its own backups, and only `latest` waits for it.
$ blixard plan create spare dir=$SCRATCH/spare node=gamma vms=web >/dev/null 2>&1; save fifth spare; lab stop gamma; ls $SCRATCH/view/backups | wc -l; kill $!; wait $!; grep -c "may be missing: plan 'spare'" $SCRATCH/log
4
1
$ note $first; note web@latest; note web@latest/main 2>/dev/null
first
blixard: plan 'spare': ...web@latest/main takes that of plan 'main'
fourth
[exit 1 0]
$ lab start gamma; eventually has nodes/gamma state up; blixard plan delete main spare 2>/dev/null; clean_up
