# Understudy login file. It contains a password, so keep it private.
# Pass it to the CLI with --login FILE, or to the Go library as Options.LoginFile.
# It is also valid as TOML, as a shell script and as a CA bundle. To use it with curl:
#   sed -n 's/^#curl //p' FILE | curl -K - --cacert FILE https://understudy.internal/v1/kv/KEY
user="audit"
password="audit.vTTPzUYTkd3FI5wGnPSKjpAwLf6rQlJDayQZs9Vd-7E"
monitors="127.0.0.1:1801"
nodes="127.0.0.1:1811,127.0.0.1:1812"
#local-proxy port=23801 password=J2BMVTKRBJXJEVRYKBVKGL7OG3
#curl oauth2-bearer = "audit.vTTPzUYTkd3FI5wGnPSKjpAwLf6rQlJDayQZs9Vd-7E"
#curl connect-to = "understudy.internal:443:127.0.0.1:1811"
#curl noproxy = "understudy.internal"
#curl connect-timeout = 5
#curl max-time = 15
authority="""
-----BEGIN CERTIFICATE-----
MIIBgTCCASigAwIBAgIBATAKBggqhkjOPQQDAjAmMSQwIgYDVQQDExtVbmRlcnN0
dWR5IGE1MzJmZmYzNGFkODI2YzkwIBcNMDAwMTAxMDAwMDAwWhgPOTk5OTEyMzEy
MzU5NTlaMCYxJDAiBgNVBAMTG1VuZGVyc3R1ZHkgYTUzMmZmZjM0YWQ4MjZjOTBZ
MBMGByqGSM49AgEGCCqGSM49AwEHA0IABJBNyngQ6PVO+kpMn8IEHKgJz/nEd/hd
tb5hUE/pwchAqTE9NHrEDUST7YKI8CX78Ttd+VnicMuz8Y1LroWj7H2jRTBDMA4G
A1UdDwEB/wQEAwICBDASBgNVHRMBAf8ECDAGAQH/AgEAMB0GA1UdDgQWBBSlMv/z
StgmyWdtrbvS/YooZZf9GTAKBggqhkjOPQQDAgNHADBEAiAYH6u5qLnEWUsdoz+a
kQM6ApJHjpEQcje+LusDcK5QsAIgVOC9HoSfjzZqwTWbHQ/GI8omUtgp3Jj2xUEy
c97UDP8=
-----END CERTIFICATE-----
"""
