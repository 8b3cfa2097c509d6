//! The release with version 1 of the queue.

#[tokio::main]
async fn main() -> std::process::ExitCode {
    queue::program::main::<queue::v1::Queue>().await
}
