//! [`SpanExport`]: sends the spans of this process to a collector.

use std::error::Error;
use std::path::Path;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::WithTonicConfig as _;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider, SpanData, SpanExporter};
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};

use crate::log_throttle::RepeatedWarning;

/// How long a process that stops waits for the collector to take its last spans.
const LAST_EXPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long an export may take, unless the environment says otherwise. This is OTLP's default.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The paths of the system's CA bundle on Debian, Fedora, macOS and related systems.
const SYSTEM_CA_FILES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// The tracer of this process; set only if spans are exported.
pub(super) static TRACER: OnceLock<SdkTracer> = OnceLock::new();

/// Exports spans until it is dropped. A process can have only one export.
#[derive(Debug)]
pub struct SpanExport {
    provider: SdkTracerProvider,
}

impl SpanExport {
    /// Starts the export if the environment names a collector. Unusable settings cause only a warning: they may be
    /// meant for other programs, and must not keep a node from starting.
    pub fn from_environment() -> Option<Self> {
        let started = is_wanted(environment)
            .map_err(Into::into)
            .and_then(|wanted| wanted.then(Self::start).transpose());
        started.inspect_err(|error| tracing::warn!("spans are not exported: {error}")).ok()?
    }

    fn start() -> Result<Self, Box<dyn Error>> {
        /// Runs the connection to the collector, which must not take time from the protocol's threads.
        static RUNTIME: OnceLock<Runtime> = OnceLock::new();
        let runtime =
            Builder::new_multi_thread().worker_threads(1).thread_name("spans").enable_all().build()?;
        let _entered = RUNTIME.get_or_init(|| runtime).enter();
        let mut otlp = opentelemetry_otlp::SpanExporter::builder().with_tonic();
        if let Some(endpoint) = setting(environment, "ENDPOINT").filter(|url| url.starts_with("https://")) {
            otlp = otlp.with_channel(tls_channel(endpoint)?);
        }
        let exporter = LoggingExporter { otlp: otlp.build()?, warning: Mutex::default() };
        let provider =
            SdkTracerProvider::builder().with_resource(resource()).with_batch_exporter(exporter).build();
        TRACER.get_or_init(|| provider.tracer("consensusctl"));
        tracing::info!("exports spans of requests over OTLP");
        Ok(Self { provider })
    }
}

impl Drop for SpanExport {
    fn drop(&mut self) {
        // If the collector does not answer, the last spans are lost.
        let _ = self.provider.shutdown_with_timeout(LAST_EXPORT_TIMEOUT);
    }
}

fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Reads an OTLP exporter setting from the environment. The variable that is specific to traces takes precedence over
/// the general variable.
fn setting(variable: impl Fn(&str) -> Option<String>, name: &str) -> Option<String> {
    variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
        .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
}

/// A connection with TLS, and with the certificates that the environment names.
fn tls_channel(endpoint: String) -> Result<Channel, Box<dyn Error>> {
    let otlp = |name| setting(environment, name);
    let read = |file: String| std::fs::read(&file).map_err(|error| format!("cannot read {file}: {error}"));
    let cas = otlp("CERTIFICATE")
        .or_else(|| SYSTEM_CA_FILES.into_iter().find(|file| Path::new(file).exists()).map(str::to_owned))
        .ok_or("found no trusted CAs: set OTEL_EXPORTER_OTLP_CERTIFICATE")?;
    let timeout =
        otlp("TIMEOUT").and_then(|ms| ms.parse().ok()).map_or(EXPORT_TIMEOUT, Duration::from_millis);
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(cas)?)).timeout(timeout);
    let tls = match (otlp("CLIENT_CERTIFICATE"), otlp("CLIENT_KEY")) {
        (Some(certificate), Some(key)) => tls.identity(Identity::from_pem(read(certificate)?, read(key)?)),
        (None, None) => tls,
        _ => return Err("set both the OTLP client certificate and its key, or neither".into()),
    };
    Ok(Channel::from_shared(endpoint)?
        .tls_config(tls)?
        .connect_timeout(timeout)
        .timeout(timeout)
        .connect_lazy())
}

/// Whether these variables ask for spans. Fails if they ask for a transport that is not supported.
fn is_wanted(variable: impl Fn(&str) -> Option<String>) -> Result<bool, &'static str> {
    let otlp = |name| setting(&variable, name);
    let is = |name, wanted| variable(name).is_some_and(|value| value.eq_ignore_ascii_case(wanted));
    let is_disabled = is("OTEL_SDK_DISABLED", "true") || is("OTEL_TRACES_EXPORTER", "none");
    let Some(endpoint) = otlp("ENDPOINT").filter(|_| !is_disabled) else { return Ok(false) };
    if otlp("PROTOCOL").is_some_and(|protocol| protocol != "grpc") {
        return Err("the only supported OTLP protocol is `grpc`");
    }
    if !endpoint.starts_with("http://") && !endpoint.starts_with("https://") {
        return Err(
            "the OTLP endpoint must begin with http:// or https://, for example http://127.0.0.1:4317",
        );
    }
    Ok(true)
}

/// Returns the OpenTelemetry resource that identifies this process in exported spans.
///
/// The service name is `consensusctl` unless the environment sets one.
fn resource() -> Resource {
    let name = Resource::builder().build().get(&"service.name".into());
    let name = name.filter(|name| !name.as_str().starts_with("unknown_service"));
    Resource::builder()
        .with_service_name(name.unwrap_or_else(|| "consensusctl".into()))
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .build()
}

/// An exporter that logs failed exports now and then. The library would log either no failure or every failure.
#[derive(Debug)]
struct LoggingExporter {
    otlp: opentelemetry_otlp::SpanExporter,
    warning: Mutex<RepeatedWarning>,
}

impl SpanExporter for LoggingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.otlp.export(batch).await.inspect_err(|error| {
            let mut warning = self.warning.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(batches) = warning.record(Instant::now()) {
                tracing::warn!(%error, batches, "cannot send spans to the collector");
            }
        })
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.otlp.set_resource(resource);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_are_exported_only_to_a_collector_that_is_named_and_supported() {
        let wanted = |all: &[(&str, &str)]| {
            is_wanted(|name| {
                all.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
            })
        };
        let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4317");
        assert_eq!(wanted(&[]), Ok(false));
        assert_eq!(wanted(&[endpoint]), Ok(true));
        assert_eq!(wanted(&[endpoint, ("OTEL_SDK_DISABLED", "TRUE")]), Ok(false));
        assert_eq!(wanted(&[endpoint, ("OTEL_TRACES_EXPORTER", "none")]), Ok(false));
        assert!(wanted(&[endpoint, ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf")]).is_err());
        assert!(wanted(&[endpoint, ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "collector")]).is_err());
        assert_eq!(wanted(&[("OTEL_EXPORTER_OTLP_ENDPOINT", "https://collector")]), Ok(true));
    }
}
