//! Exports each span under the name of the service that made it.
//!
//! A trace store takes a span's service from its *resource*, and the SDK has one resource for the whole process. With
//! `--one-process` and in `plinth dev`, a process runs many services, so each batch is split by the attribute `plinth.service`.

use std::collections::BTreeMap;
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use plinth_types::ServiceRef;
use tokio::sync::Mutex;

use crate::spans::SERVICE;

/// An exporter that sends one request for each service in a batch.
#[derive(Debug)]
pub(crate) struct ByService<E> {
    /// Locked only because changing its resource needs exclusive access. The SDK exports one batch at a time.
    inner: Mutex<E>,
    /// The resource of the process, which spans without a service keep.
    process: Resource,
}

impl<E> ByService<E> {
    pub(crate) fn new(inner: E) -> Self {
        ByService { inner: Mutex::new(inner), process: Resource::builder_empty().build() }
    }

    fn resource_of(&self, service: Option<&ServiceRef>) -> Resource {
        let Some(service) = service else { return self.process.clone() };
        let shared = self.process.iter().map(|(key, it)| KeyValue::new(key.clone(), it.clone()));

        // Later attributes replace earlier ones.
        Resource::builder_empty()
            .with_attributes(shared)
            .with_attributes([
                KeyValue::new("service.name", service_name(service)),
                KeyValue::new("service.instance.id", service.to_string()),
                KeyValue::new("plinth.node", service.node.to_string()),
            ])
            .build()
    }
}

/// Returns the name under which a trace store lists a service, such as `plinth-storage`.
pub(crate) fn service_name(service: &ServiceRef) -> String {
    format!("plinth-{}", service.kind())
}

fn service_of(span: &SpanData) -> Option<ServiceRef> {
    let attribute = span.attributes.iter().find(|it| it.key.as_str() == SERVICE)?;
    attribute.value.as_str().parse().ok()
}

impl<E: SpanExporter> SpanExporter for ByService<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let mut groups: BTreeMap<Option<ServiceRef>, Vec<SpanData>> = BTreeMap::new();
        for span in batch {
            groups.entry(service_of(&span)).or_default().push(span);
        }

        // The first failure drops the whole batch, so a receiver that is down costs one timeout and not one for each service.
        let mut inner = self.inner.lock().await;
        for (service, spans) in groups {
            inner.set_resource(&self.resource_of(service.as_ref()));
            inner.export(spans).await?;
        }
        Ok(())
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.inner.try_lock().map_or(Ok(()), |inner| inner.shutdown_with_timeout(timeout))
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.process = resource.clone();
    }
}
