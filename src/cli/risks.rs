//! `blixard risks`: lists the file `risks`, and writes `accept` and `unaccept` to it.

use crate::objects::layout::Layout;
use blixard_client::Cluster;
use blixard_client::internal::line;
use blixard_command::failure::Failure;
use blixard_command::kind;
use blixard_command::output::{print, print_array};
use clap::{Args, Subcommand};
use serde_json::Value;

const PATH: &str = "risks";
const COLUMNS_OF_ALL: [&str; 4] = ["name", "subject", "accepted", "message"];

#[derive(Debug, Clone, Args)]
pub(super) struct Risks {
    #[command(subcommand)]
    command: Option<RisksCommand>,
    /// Include the accepted risks
    #[arg(short, long)]
    all: bool,
    /// Print a JSON array
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Subcommand)]
enum RisksCommand {
    /// Stop listing a risk, for one object or for the whole cluster
    Accept(Selection),
    /// List an accepted risk again
    Unaccept(Selection),
}

#[derive(Debug, Clone, Args)]
struct Selection {
    /// The risk's name, from the first column of the list
    name: String,
    /// The kind of its subject, such as vm or plan; default: the whole cluster, which needs an admin
    #[arg(requires = "subject")]
    kind: Option<String>,
    /// The subject's name or number
    #[arg(value_name = "OBJECT")]
    subject: Option<String>,
}

impl Risks {
    pub(super) fn is_query(&self) -> bool {
        self.command.is_none()
    }

    pub(super) async fn run(&self, client: &Cluster) -> Result<(), Failure> {
        match &self.command {
            Some(RisksCommand::Accept(selection)) => selection.write(client, "accept").await,
            Some(RisksCommand::Unaccept(selection)) => selection.write(client, "unaccept").await,
            None if self.json => self.print_json(client).await,
            None if self.all => print_all(client).await,
            None => print(&client.read(PATH).await?),
        }
    }

    /// Prints them as the node has written them, because a view would drop the keys of later releases.
    async fn print_json(&self, client: &Cluster) -> Result<(), Failure> {
        let malformed = |error| Failure::Object(format!("risks.json: malformed reply: {error}"));
        let mut risks: Vec<Value> = serde_json::from_slice(&client.read("risks.json").await?).map_err(malformed)?;
        risks.retain(|risk| self.all || risk.get("accepted") != Some(&Value::Bool(true)));
        print_array(&risks)
    }
}

async fn print_all(client: &Cluster) -> Result<(), Failure> {
    let mut rows = Vec::new();
    for risk in client.risks().await? {
        let accepted = blixard_text::yes_no::print(risk.accepted).to_owned();
        rows.push(vec![risk.name, risk.subject, accepted, risk.message]);
    }
    Layout::default().print(&COLUMNS_OF_ALL, COLUMNS_OF_ALL.len(), rows)
}

impl Selection {
    async fn write(&self, client: &Cluster, verb: &str) -> Result<(), Failure> {
        let mut words = vec![format!("name={}", self.name)];
        if let (Some(word), Some(object)) = (&self.kind, &self.subject) {
            let noun = kind::named(word).map_or(word, |kind| &kind.noun);
            words.push(format!("{noun}={object}"));
        }
        Ok(client.write(PATH, line(verb, &words) + "\n").await?)
    }
}
