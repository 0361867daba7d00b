//! `blixard sql` and `blixard usage`: queries of the history database.
//!
//! Neither handles signals. When the command dies, its connection closes, and the node interrupts the query.

mod usage;

pub(super) use usage::{Usage, usage};

use super::files::read_stdin;
use blixard_client::Cluster;
use blixard_command::failure::{Failure, at};
use blixard_command::output::warn;
use blixard_command::text::print_file;
use blixard_ninep::linux::open;
use blixard_text::Code;
use clap::Args;

/// The arguments of `blixard sql`.
#[derive(Debug, Clone, Args)]
pub(super) struct Sql {
    /// One SELECT statement, or '-' to read it from standard input; 'blixard cat history/schema' shows the tables
    statement: String,
    #[command(flatten)]
    format: FormatArgs,
}

#[derive(Debug, Clone, Copy, Args)]
struct FormatArgs {
    /// Print CSV with a heading
    #[arg(long, conflicts_with = "json")]
    csv: bool,
    /// Print a JSON array with an object per row
    #[arg(long)]
    json: bool,
}

impl FormatArgs {
    fn path(self) -> &'static str {
        match self {
            FormatArgs { csv: true, .. } => "history/query.csv",
            FormatArgs { json: true, .. } => "history/query.json",
            FormatArgs { .. } => "history/query",
        }
    }
}

pub(super) async fn sql(client: &Cluster, args: &Sql) -> Result<(), Failure> {
    let statement = if args.statement == "-" { read_stdin()? } else { args.statement.clone().into_bytes() };
    if statement.is_empty() {
        return Err(Failure::InvalidArguments("the statement is empty; give one such as 'select * from jobs limit 5'"));
    }
    blixard_text::sql::warning(&String::from_utf8_lossy(&statement)).into_iter().for_each(warn);
    print_rows(client, &statement, args.format).await
}

async fn print_rows(client: &Cluster, statement: &[u8], format: FormatArgs) -> Result<(), Failure> {
    let path = format.path();
    let file = client.ninep().open(path, open::READ_WRITE).await.map_err(|error| {
        match error.is_refused_with(Code::NotFound) {
            true => Failure::User("the history was not found: your account is confined".into()),
            false => at(path)(error),
        }
    })?;
    for part in statement.chunks(file.write_max().max(1)) {
        file.write(0, part).await.map_err(at(path))?;
    }
    print_file(&file, path).await
}
