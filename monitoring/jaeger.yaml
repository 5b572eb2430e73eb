# Jaeger v2 for compose.yaml: receives OTLP over HTTP, and keeps a bounded number of traces in memory.
#
# Every trace goes to the store `recent`, which sampled requests fill within minutes. Recoveries and other system
# traces also go to the store `system`. Jaeger searches only `recent`, but opens a link from either store.
receivers:
  otlp:
    protocols:
      http:
        endpoint: 0.0.0.0:4318

processors:
  batch:
  # Drops the spans that match. A system trace's id has this mark after eight digits.
  filter/system:
    traces:
      span:
        - 'not IsMatch(trace_id.string, "^.{8}5e57e000")'

exporters:
  jaeger_storage_exporter/recent:
    trace_storage: recent
  jaeger_storage_exporter/system:
    trace_storage: system

extensions:
  jaeger_storage:
    backends:
      recent:
        memory:
          max_traces: 5000
      system:
        memory:
          max_traces: 2000
  jaeger_query:
    storage:
      traces: recent
      traces_archive: system

service:
  extensions: [jaeger_storage, jaeger_query]
  pipelines:
    traces/recent:
      receivers: [otlp]
      processors: [batch]
      exporters: [jaeger_storage_exporter/recent]
    traces/system:
      receivers: [otlp]
      processors: [filter/system, batch]
      exporters: [jaeger_storage_exporter/system]
