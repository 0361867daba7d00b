//! `blixard token issue|list|revoke`.

use blixard_client::failure::{Failure, at};
use blixard_client::output::print;
use blixard_client::text::quote_attribute;
use blixard_ninep::client::{Client, ClientError};
use blixard_ninep::linux::open;
use blixard_text::{Code, columns::Table, name};
use clap::Subcommand;

/// The columns of `list`: the user, and those of `users/NAME/tokens`.
const HEADING: [&str; 6] = ["user", "id", "state", "issued", "expires", "comment"];

/// The subcommands of `blixard token`.
#[derive(Debug, Clone, Subcommand)]
pub(super) enum TokenCommand {
    /// Create a token with a user's rights, and print it; it cannot be shown again
    Issue {
        /// The user's name
        user: String,
        /// How long the token is valid, such as 30d; default: until it is revoked
        #[arg(long, value_name = "DURATION")]
        expires: Option<String>,
        /// A note for the list, such as what uses the token
        #[arg(long, value_name = "TEXT")]
        comment: Option<String>,
    },
    /// List the tokens by id
    #[command(visible_alias = "ls")]
    List {
        /// The user's name; default: all users
        user: Option<String>,
    },
    /// Revoke tokens, and close the connections that use them
    #[command(visible_alias = "rm")]
    Revoke {
        /// The user's name
        user: String,
        /// The ids that `blixard token list` shows
        #[arg(required = true)]
        ids: Vec<String>,
    },
}

pub(super) async fn run(client: &Client, command: &TokenCommand) -> Result<(), Failure> {
    match command {
        TokenCommand::Issue { user, expires, comment } => {
            let mut words = vec!["issue".to_owned()];
            words.extend(expires.iter().map(|expires| quote_attribute(&format!("expires={expires}"))));
            words.extend(comment.iter().map(|comment| quote_attribute(&format!("comment={comment}"))));
            let path = path_of(user)?;
            let file = client.open(&path, open::READ_WRITE).await.map_err(for_user(user, &path))?;
            file.write(0, (words.join(" ") + "\n").as_bytes()).await.map_err(at(&path))?;
            print(&file.read_all().await.map_err(at(&path))?)
        }
        TokenCommand::List { user } => list(client, user.as_deref()).await,
        TokenCommand::Revoke { user, ids } => {
            let path = path_of(user)?;
            let file = client.open(&path, open::WRITE_ONLY).await.map_err(for_user(user, &path))?;
            for id in ids {
                let line = format!("revoke {}\n", quote_attribute(&format!("token={id}")));
                file.write(0, line.as_bytes()).await.map_err(at(&path))?;
            }
            Ok(())
        }
    }
}

async fn list(client: &Client, only: Option<&str>) -> Result<(), Failure> {
    let users = match only {
        Some(user) => vec![user.to_owned()],
        None => blixard_client::json::filter_map(client, "users", |user| Some(user.label())).await?,
    };
    let mut table = Table::new(&HEADING);
    for user in users {
        let path = path_of(&user)?;
        let text = match client.read_all(&path).await {
            // The user has been deleted since the listing.
            Err(error) if only.is_none() && error.is_refused_with(Code::NotFound) => continue,
            read => read.map_err(for_user(&user, &path))?,
        };
        for mut row in rows(&text) {
            row.insert(0, user.clone());
            let comment = row.split_off(row.len().min(HEADING.len() - 1)).join(" ");
            table.row(row.into_iter().chain([comment]));
        }
    }
    print(table.print().as_bytes())
}

/// The words of each line below a table's heading.
fn rows(table: &[u8]) -> Vec<Vec<String>> {
    let words = |line: &str| line.split_whitespace().map(str::to_owned).collect();
    String::from_utf8_lossy(table).lines().skip(1).map(words).collect()
}

fn path_of(user: &str) -> Result<String, Failure> {
    name::check(user).map_err(|refusal| Failure::User(refusal.message))?;
    Ok(format!("users/{user}/tokens"))
}

/// The failure of an open of the user's `tokens` file.
fn for_user(user: &str, path: &str) -> impl Fn(ClientError) -> Failure {
    move |error| match error.is_refused_with(Code::NotFound) {
        true => Failure::User(format!(
            "user '{user}' was not found, or the node is too old for tokens; create the user with 'blixard new users \
             name={user} role=viewer'"
        )),
        false => at(path)(error),
    }
}
