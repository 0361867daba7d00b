//! `blixard token issue|list|show|revoke`.

use blixard_client::Cluster;
use blixard_client::view::{Role, User};
use blixard_command::failure::{Failure, at};
use blixard_command::output::{print, print_array, warn};
use blixard_command::text::quote_attribute;
use blixard_ninep::client::ClientError;
use blixard_ninep::linux::open;
use blixard_text::{Code, name};
use clap::Subcommand;
use serde_json::Value;

/// The columns of `list`: the user, and those of `users/NAME/tokens`.
const HEADING: [&str; 6] = ["user", "id", "state", "issued", "expires", "comment"];

type Row = [String; HEADING.len()];

/// The subcommands of `blixard token`.
#[derive(Debug, Clone, Subcommand)]
pub(super) enum TokenCommand {
    /// Create a token with a user's rights, and print it; it cannot be shown again
    #[command(visible_alias = "create")]
    Issue {
        /// The user's name; default: yours
        user: Option<String>,
        /// How long the token is valid; default: 30d, or for an admin until it is revoked
        #[arg(long, value_name = "DURATION")]
        expires: Option<String>,
        /// A note for the list, such as what uses the token
        #[arg(long, value_name = "TEXT")]
        comment: Option<String>,
        /// Print a JSON object
        #[arg(long)]
        json: bool,
    },
    /// List the tokens by id
    #[command(visible_alias = "ls")]
    List {
        /// The user's name; default: yours, or for an admin all users
        user: Option<String>,
        /// Print a JSON array
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        layout: crate::objects::layout::Layout,
    },
    /// Print the details of a token
    #[command(visible_alias = "info")]
    Show {
        /// The id that `blixard token list` shows
        id: String,
        /// Print a JSON object
        #[arg(long)]
        json: bool,
    },
    /// Revoke tokens, and close the connections that use them
    #[command(visible_alias = "rm", alias = "delete")]
    Revoke {
        /// The user's name, or one id alone
        #[arg(value_name = "USER | ID")]
        first: String,
        /// The ids that `blixard token list` shows
        ids: Vec<String>,
    },
}

/// The tokens as one caller reaches them.
struct Tokens<'c> {
    client: &'c Cluster,
    caller: String,
    is_admin: bool,
}

async fn warn_if_disabled(client: &Cluster, name: &str) {
    let user: blixard_client::view::User = client.view(&format!("users/{name}")).await.unwrap_or_default();
    if user.disabled {
        warn(format!("user '{name}' is disabled, so this works only after 'blixard user enable {name}'"));
    }
}

pub(super) async fn run(client: &Cluster, command: &TokenCommand) -> Result<(), Failure> {
    let me = client.me().await?;
    let tokens = Tokens { client, caller: me.user, is_admin: me.role == Role::Admin };
    match command {
        TokenCommand::Issue { user, expires, comment, json } => {
            let mut words = vec!["issue".to_owned()];
            words.extend(expires.iter().map(|expires| quote_attribute(&format!("expires={expires}"))));
            words.extend(comment.iter().map(|comment| quote_attribute(&format!("comment={comment}"))));
            let user = user.as_ref().unwrap_or(&tokens.caller);
            let path = tokens.path_of(user)?;
            let file = client.ninep().open(&path, open::READ_WRITE).await.map_err(for_user(user, &path))?;
            file.write(0, (words.join(" ") + "\n").as_bytes()).await.map_err(at(&path))?;
            let token = file.read_all().await.map_err(at(&path))?;
            warn_if_disabled(client, user).await;
            if expires.is_none() && blixard_command::output::is_interactive() {
                tokens.note_expiry(user).await;
            }
            if *json {
                let object = serde_json::json!({ "user": user, "token": String::from_utf8_lossy(&token).trim() });
                return print(format!("{object}\n").as_bytes());
            }
            print(&token)
        }
        TokenCommand::List { user, json, layout } => {
            let rows = tokens.list(user.as_deref()).await?.into_iter();
            if *json {
                return print_array(&Vec::from_iter(rows.map(to_json)));
            }
            layout.print(&HEADING, HEADING.len(), rows.map(Vec::from).collect())
        }
        TokenCommand::Show { id, json: true } => print(format!("{}\n", to_json(tokens.find(id).await?)).as_bytes()),
        TokenCommand::Show { id, json: false } => HEADING
            .iter()
            .zip(tokens.find(id).await?)
            .try_for_each(|(key, value)| print(format!("{key} {value}\n").as_bytes())),
        TokenCommand::Revoke { first, ids } if ids.is_empty() => {
            let [user, id, ..] = tokens.find(first).await?;
            tokens.revoke(&user, &[id]).await
        }
        TokenCommand::Revoke { first, ids } => tokens.revoke(first, ids).await,
    }
}

impl Tokens<'_> {
    fn path_of(&self, user: &str) -> Result<String, Failure> {
        if user == self.caller && !self.is_admin {
            return Ok("tokens".to_owned());
        }
        name::check(user).map_err(|refusal| Failure::User(refusal.message))?;
        Ok(format!("users/{user}/tokens"))
    }

    async fn list(&self, only: Option<&str>) -> Result<Vec<Row>, Failure> {
        let users = match only {
            None if self.is_admin => self.client.filter_map("users", |user: User| Some(user.name)).await?,
            _ => vec![only.unwrap_or(&self.caller).to_owned()],
        };
        let mut rows = Vec::new();
        for user in users {
            let path = self.path_of(&user)?;
            let text = match self.client.ninep().read_all(&path).await {
                // The user has been deleted since the listing.
                Err(error) if only.is_none() && self.is_admin && error.is_refused_with(Code::NotFound) => continue,
                read => read.map_err(for_user(&user, &path))?,
            };
            for line in String::from_utf8_lossy(&text).lines().skip(1) {
                if let [id, state, issued, expires, comment @ ..] = Vec::from_iter(line.split_whitespace()).as_slice() {
                    rows.push([user.as_str(), id, state, issued, expires, &comment.join(" ")].map(str::to_owned));
                }
            }
        }
        Ok(rows)
    }

    /// Of the user's newest token.
    async fn note_expiry(&self, user: &str) {
        let rows = self.list(Some(user)).await.unwrap_or_default();
        if let Some([.., expires, _]) = rows.iter().max_by_key(|[_, _, _, issued, ..]| issued)
            && expires != "never"
        {
            warn(format!("the token expires at {expires}; --expires sets another lifetime"));
        }
    }

    /// The error does not quote the id, which may be a token itself.
    async fn find(&self, id: &str) -> Result<Row, Failure> {
        let found = self.list(None).await?.into_iter().find(|[_, own, ..]| own.eq_ignore_ascii_case(id));
        found.ok_or_else(|| {
            Failure::User("the token was not found: give an id that 'blixard token list' shows".to_owned())
        })
    }

    async fn revoke(&self, user: &str, ids: &[String]) -> Result<(), Failure> {
        let path = self.path_of(user)?;
        let file = self.client.ninep().open(&path, open::WRITE_ONLY).await.map_err(for_user(user, &path))?;
        for id in ids {
            let line = format!("revoke {}\n", quote_attribute(&format!("token={id}")));
            file.write(0, line.as_bytes()).await.map_err(at(&path))?;
        }
        Ok(())
    }
}

fn to_json([user, id, state, issued, expires, comment]: Row) -> Value {
    let expires = Some(expires).filter(|time| time != "never");
    let comment = Some(comment).filter(|text| text != "-");
    serde_json::json!({"user": user, "id": id, "state": state, "issued": issued, "expires": expires, "comment": comment})
}

/// The failure of an open of the user's `tokens` file.
fn for_user(user: &str, path: &str) -> impl Fn(ClientError) -> Failure {
    move |error| match error.is_refused_with(Code::NotFound) {
        true => Failure::User(format!(
            "user '{user}' was not found; create the user with 'blixard user create {user} role=viewer'"
        )),
        false => at(path)(error),
    }
}
