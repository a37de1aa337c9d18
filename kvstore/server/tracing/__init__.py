"""The story of one request, as people and OpenTelemetry are told it. How it is found out: cluster/tracing."""
