//! The format of the `usage` files.

use super::harness::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn usage_files_are_tables_with_a_dash_for_an_unknown_figure() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny memory=64M").await;
    let heading = "time                      cpu    memory  disk-read  disk-write  net-in  net-out  guest-memory\n";
    let row = "1970-01-01T00:00:10.000Z  150.5  4096    0          512         -       -        64\n";
    assert_eq!(cluster.read("vms/1/usage").await, format!("{heading}{row}"));
    assert_eq!(cluster.read("nodes/alpha/vm-usage").await, format!("vm  {heading}1   {row}"));
    assert_eq!(
        cluster.read("nodes/alpha/usage").await,
        "time                      cpu  memory  memory-total  disk  disk-total\n\
         1970-01-01T00:00:10.000Z  0.7  1       2             3     4\n"
    );
}
