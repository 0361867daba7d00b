//! `blixard dashboard`: prints a one-time URL that logs a browser in.

use blixard_client::Cluster;
use blixard_command::failure::{Failure, at};
use blixard_command::output::print;
use blixard_command::text::quote_attribute;
use blixard_ninep::linux::open;
use clap::Args;

const PATH: &str = "login";

/// The arguments of `blixard dashboard`.
#[derive(Debug, Clone, Args)]
pub(super) struct DashboardArgs {
    /// Log in as this user, which only an admin may do; default: you
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
}

pub(super) async fn run(client: &Cluster, args: &DashboardArgs) -> Result<(), Failure> {
    let user = args.user.as_ref().map(|user| quote_attribute(&format!("user={user}"))).unwrap_or_default();
    let file = client.ninep().open(PATH, open::READ_WRITE).await.map_err(at(PATH))?;
    file.write(0, format!("issue {user}\n").as_bytes()).await.map_err(at(PATH))?;
    print(&file.read_all().await.map_err(at(PATH))?)
}
