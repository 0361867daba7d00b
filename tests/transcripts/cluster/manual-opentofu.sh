# The tasks of docs/interfaces/opentofu.md.
$ export no_proxy='*' HOME=$SCRATCH/home; mkdir $HOME; blixard user create ann role=operator &>/dev/null
$ lab stop alpha; lab start alpha --http 127.0.0.1:5680
$ PATH+=:$REPOSITORY/target/opentofu/bin; export TF_CLI_ARGS=-no-color
$ here='/^export/s|$|; declare -p TF_HTTP_USERNAME TF_HTTP_PASSWORD >../variables|'
$ follow interfaces/opentofu.md#store-a-state-in-the-cluster; . $SCRATCH/variables
$ sed -n '/^terraform {/,/^}/p' $REPOSITORY/docs/interfaces/opentofu.md >$HOME/main.tf
$ tofu() { env -C $HOME tofu "$@" >$SCRATCH/tofu 2>&1; }
$ apply() { echo "output \"n\" { value = $1 }" >$HOME/output.tf && tofu apply -auto-approve; }
$ tofu init; apply 1; apply 2; jq -c '[.serial, .outputs.n.value]' tofu/prod/state
[2,2]
$ here='s/17/1/; s/18/2/' follow interfaces/opentofu.md#compare-versions-and-roll-back; cat $SCRATCH/output
serial  version  written ...
1 ...
2 ...
changed output.n
$ jq -c '[.serial, .outputs.n.value]' tofu/prod/state
[3,1]
$ here= follow interfaces/opentofu.md#break-or-take-a-lock; fails apply 3; grep -o 'release day' $SCRATCH/tofu
release day
$ tofu force-unlock -force freeze-1
# The test cannot install the program below /usr, so the job gets it with its files.
$ cp $(type -P tofu) $HOME; here='s/tofu \(init\|plan\)/.\/&/g' follow interfaces/opentofu.md#run-a-plan-as-a-job
$ grep -c 'Changes to Outputs' $SCRATCH/output
1
