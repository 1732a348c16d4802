# A login to a cluster of Understudy. Keep it private.
# The Go library takes it as LoginFile, and the command line as --login FILE.
# It is also TOML, a script for a shell, and a file of certificates. For curl:
#   sed -n 's/^#curl //p' FILE | curl -K - --cacert FILE https://understudy.internal/v1/kv/KEY
user="audit"
password="audit.VIFW3DtoWUf6RGdnUZwhplt8tb12mvhuh6We62yS5Ik"
monitors="127.0.0.1:1701"
nodes="127.0.0.1:1711,127.0.0.1:1712"
virtual_address=""
#curl oauth2-bearer = "audit.VIFW3DtoWUf6RGdnUZwhplt8tb12mvhuh6We62yS5Ik"
#curl connect-to = "understudy.internal:443:127.0.0.1:1711"
#curl noproxy = "understudy.internal"
#curl connect-timeout = 5
#curl max-time = 15
authority="""
-----BEGIN CERTIFICATE-----
MIIBgzCCASigAwIBAgIBATAKBggqhkjOPQQDAjAmMSQwIgYDVQQDExtVbmRlcnN0
dWR5IDgzZDJjNDMxZTdjZGZjZTgwIBcNMDAwMTAxMDAwMDAwWhgPOTk5OTEyMzEy
MzU5NTlaMCYxJDAiBgNVBAMTG1VuZGVyc3R1ZHkgODNkMmM0MzFlN2NkZmNlODBZ
MBMGByqGSM49AgEGCCqGSM49AwEHA0IABNTphggu52x/OgQpLdoSHXh5wsEp6LQP
SxUs6/UKo3YM/Pgum3SRxTn2jYv+9JX8ydLQFVtkUwu3oCPu+g9b3NGjRTBDMA4G
A1UdDwEB/wQEAwICBDASBgNVHRMBAf8ECDAGAQH/AgEAMB0GA1UdDgQWBBSD0sQx
58386HFfZxAJ5Vxd/Fu/JDAKBggqhkjOPQQDAgNJADBGAiEA0yOjM32AUu4wCp3c
S4RtsdRiWyQAEkJQoKhnppIyMbECIQCGgdGhhs2fgr5M9bkQNfM9m3uT3q1Zp2oZ
38YufuqeXQ==
-----END CERTIFICATE-----
"""
