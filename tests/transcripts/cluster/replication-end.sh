# Continues replication.sh. The slow VMs are saved as soon as they can be.
$ blixard migrate db --cancel >/dev/null; lab release; on_gamma tc qdisc delete dev eth0 root
$ save_anew db; eventually has vms/large would-lose nothing; blixard plan pause often; cat backups/often/wait; value . health
blixard: warning: it is paused, and saves nothing...
ok
healthy
$ blixard plan verify often; blixard plan delete often; clean_up
blixard: warning: no plan saves web, db...
