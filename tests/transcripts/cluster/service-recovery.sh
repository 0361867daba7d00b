# The site is lost with its images. The restored disk is complete, so a clone needs none either.
$ blixard volume create data size=8M; up one db mount=data:/data disk=200M; guest db 'echo row >/data/row'
$ blixard backup create db $SCRATCH/backups >/dev/null; blixard cat backup >$SCRATCH/cluster
$ blixard kill db >/dev/null; lab kill alpha; cd $SCRATCH/alpha; rm -r data
$ blixard cluster restore ../cluster --node alpha --advertise 10.98.0.1 >/dev/null 2>&1; lab start alpha
$ blixard backup restore $SCRATCH/backups --missing >/dev/null 2>&1; value images/one state; blixard clone db try >/dev/null
failed
$ image two "$files; echo 2 >version" "$config"; blixard set try image=two; blixard start try --ready; guest try 'cat /version /data/row'
try ready
2
row
$ clean_up
