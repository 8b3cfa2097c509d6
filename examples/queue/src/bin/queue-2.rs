//! The release with version 2 of the queue.

#[tokio::main]
async fn main() -> std::process::ExitCode {
    queue::program::main::<queue::v2::Queue>().await
}
