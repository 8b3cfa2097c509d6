use std::error::Error;
use std::process::ExitCode;

use consensusctl_embed::{Client, Cluster, Node, NodeOptions, StateMachine};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Runs the command line for the state machine `M`.
pub async fn main<M: StateMachine>() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let Err(error) = run::<M>(&words).await else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

async fn run<M: StateMachine>(words: &[&str]) -> Result<()> {
    match *words {
        // The operator.
        ["create", dir, protocol, ref addresses @ ..] => {
            Cluster::create::<M>(dir, protocol.parse()?, addresses)?;
        }
        ["add-client", dir] => println!("{}", Cluster::open(dir)?.add_client().await?.display()),
        ["invite", dir, address] => println!("{}", Cluster::open(dir)?.invite(address).await?),
        ["replace", dir, old, new] => {
            Cluster::open(dir)?.change_members(&[new.parse()?], &[old.parse()?]).await?;
        }
        ["remove", dir, id] => Cluster::open(dir)?.change_members(&[], &[id.parse()?]).await?,
        ["upgrade", dir] => Cluster::open(dir)?.upgrade(M::VERSION).await?,
        ["members", dir] => println!("{:#?}", Cluster::open(dir)?.members().await?),

        // A member.
        ["join", invitation, dir] => {
            serve(Node::<M>::join(invitation, dir, NodeOptions::default()).await?).await?;
        }
        ["open", dir] => serve(Node::<M>::open(dir, NodeOptions::default()).await?).await?,

        // A client.
        ["execute", file, command] => {
            let reply = Client::<M>::open(file)?.execute(&serde_json::from_str(command)?).await?;
            println!("{}", serde_json::to_string(&reply)?);
        }
        ["query", file, query] => {
            let reply = Client::<M>::open(file)?.query(&serde_json::from_str(query)?).await?;
            println!("{}", serde_json::to_string(&reply)?);
        }
        _ => return Err("unknown command".into()),
    }
    Ok(())
}

/// Runs a node until it fails. A real program would call `node.execute` and `node.query` here.
async fn serve<M: StateMachine>(node: Node<M>) -> Result<()> {
    node.ready().await?;
    println!("node {} is ready", node.id());
    Err(node.failed().await.into())
}
