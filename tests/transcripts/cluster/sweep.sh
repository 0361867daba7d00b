# A sweep with plots on three nodes: gathered twice for make, and then without one of the nodes.
$ tree=$PWD; mkdir -p $SCRATCH/sweep/src/.git; cd $SCRATCH/sweep; echo 1 >src/factor; echo history >src/.git/HEAD
$ echo 'import os, sys, matplotlib.pyplot as plot' >src/fit.py
$ echo 'value = int(sys.argv[1]) * int(open("factor").read()); print("fitted", value, os.path.exists(".git"))' >>src/fit.py
$ echo 'plot.plot([0, value]); plot.savefig("fit.png"); print(value, file=open("value", "w")); os.chmod("value", 0o600)' >>src/fit.py
$ printf 'all: $(wildcard out/*/value)\n\t@cat $^ | xargs | tee $@\n' >Makefile
$ sweep() { id=$(blixard run 'python3 fit.py $BLIXARD_INDEX' count=6 --files src --exclude .git); }
$ sweep; first=$id; blixard job results $id out/; make -s; cat out/5/blixard.out; ls out/5 | xargs
0 1 2 3 4 5
fitted 5 False
blixard.out fit.png value
$ stat -c %a out/5/value; head -c 4 out/5/fit.png | tail -c 3; echo; blixard job members $id | head -n 2
600
PNG
index  id  state      attempt  node...results
0      2   succeeded  1 ... kept
$ blixard job members $id | awk 'NR > 1 { print $5 }' | sort -u | xargs
alpha beta gamma
$ echo 10 >src/factor; sweep; blixard job results $id out/; make -s
0 10 20 30 40 50

# make also notices results that are older than its target.
$ echo notes >out/0/notes; mkdir out/6; blixard job results $first out/; make -s
blixard: warning: the results have replaced newer files...
blixard: warning: this array has no member for "out/6"...
blixard: warning: this job did not make "out/0/notes"...
0 1 2 3 4 5

$ echo n | script -qc 'set -m; blixard node leave gamma; exit' /dev/null | grep -o "files of the jobs.*\|not confirmed"
files of the jobs 8, 1, which leave with it; save them first, as with 'blixard job results 8 DIR'...
not confirmed
$ cd $tree; lab kill gamma; eventually has nodes/gamma state lost; cd $SCRATCH/sweep; grep -c ' lost$' $tree/jobs/$id/members
2
$ fails blixard job results $id again; ls again | wc -l
blixard: job 8, index ...: not saved: node gamma is unreachable; wait for it, or run 'blixard job retry 8 lost=yes'...
blixard: saved the results of 4 of 6 members
4
$ blixard job retry $id lost=yes; blixard job results $id again; cat again/*/value | xargs
0 10 20 30 40 50
$ blixard job members $id | awk 'NR > 1 { print $4 }' | sort | xargs
1 1 1 1 2 2
$ lab start gamma; blixard job delete $first $id; eventually sh -c "! ls $SCRATCH/*/data/jobs | grep process"
