package archive

import (
	"bytes"
	"context"
	"encoding/pem"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// These tests need no object store. TestMinIOBackup_SavesAndRestores uses a real one.

func TestS3Library_IsLinkedOnlyByCLI(t *testing.T) {
	testsize.FullOnly(t)
	deps := func(packages ...string) string {
		cmd := exec.CommandContext(t.Context(), "go", append([]string{"list", "-deps", "-buildvcs=false"}, packages...)...)
		cmd.Dir = "../../.."
		out, err := cmd.Output()
		require.NoError(t, err)
		return string(out)
	}
	require.Contains(t, deps("./client"), "github.com/minio/")
	require.NotContains(t, deps("./monitor", "./appnode", "./pkg/..."), "github.com/minio/")
}

const accessKey = "AWS_ACCESS_KEY_ID=static AWS_SECRET_ACCESS_KEY=secret "

// setEnv sets the AWS_* variables in a space-separated list of assignments, and hides the host's profiles.
func setEnv(t *testing.T, assignments string) {
	t.Setenv("AWS_CONFIG_FILE", "missing")
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", "missing")
	t.Setenv("AWS_EC2_METADATA_DISABLED", "true")
	t.Setenv("AWS_REGION", "eu-test-1")

	// A path may contain spaces, so split only where a name begins.
	for _, assignment := range strings.Split(" "+assignments, " AWS_")[1:] {
		name, value, _ := strings.Cut(strings.TrimSpace(assignment), "=")
		t.Setenv("AWS_"+name, value)
	}
}

func tempFile(t *testing.T, text string) string {
	name := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(name, []byte(text), 0o600))
	return name
}

// serveS3 points the AWS_* variables at an HTTPS server.
func serveS3(t *testing.T, handler http.HandlerFunc) {
	server := httptest.NewTLSServer(handler)
	t.Cleanup(server.Close)

	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	t.Setenv("AWS_CA_BUNDLE", tempFile(t, string(ca)))
	t.Setenv("AWS_ENDPOINT_URL", "overridden")
	t.Setenv("AWS_ENDPOINT_URL_S3", server.URL)
}

func TestOpen_RejectsInvalidSettings(t *testing.T) {
	for settings, want := range map[string]string{
		"AWS_ACCESS_KEY_ID=id":                                  "set both",
		"AWS_PROFILE=missing":                                   "profile, missing",
		"AWS_DEFAULT_PROFILE=missing":                           "profile, missing",
		"AWS_WEB_IDENTITY_TOKEN_FILE=missing AWS_ROLE_ARN=role": "open missing",
		"AWS_CA_BUNDLE=/dev/null":                               "CA bundle",
		"AWS_S3_ADDRESSING_STYLE=dns":                           "use auto, virtual or path",
		"":                                                      "found no S3 credentials",
		"AWS_ENDPOINT_URL=store:9000":                           "invalid AWS_ENDPOINT_URL",
		"AWS_ENDPOINT_URL=https://store/bucket":                 "invalid AWS_ENDPOINT_URL",
		"AWS_ENDPOINT_URL=https://id:key@store":                 "invalid AWS_ENDPOINT_URL",
	} {
		t.Run(settings, func(t *testing.T) {
			setEnv(t, settings)
			_, err := Open(t.Context(), "s3://backups", testOptions())
			require.ErrorContains(t, err, want)
		})
	}
}

func TestOpen_SelectsCredentials(t *testing.T) {
	role := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"AccessKeyId":"role","SecretAccessKey":"s","Token":"of-role","Expiration":"2200-01-01T00:00:00Z"}`)
	}))
	defer role.Close()
	t.Setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", role.URL)
	profiles := "AWS_SHARED_CREDENTIALS_FILE=" + tempFile(t,
		"[default]\naws_access_key_id=default\naws_secret_access_key=s\n[shop]\naws_access_key_id=named\naws_secret_access_key=s\n")

	headers := make(chan http.Header, maxAttempts)
	serveS3(t, func(w http.ResponseWriter, r *http.Request) {
		headers <- r.Header
		_, _ = io.WriteString(w, "<ListBucketResult/>")
	})

	for id, c := range map[string]struct{ settings, token string }{
		"static":  {accessKey + "AWS_SESSION_TOKEN=session AWS_PROFILE=shop", "session"},
		"named":   {"AWS_PROFILE=shop", ""},
		"default": {"", ""},
		"role":    {"AWS_SHARED_CREDENTIALS_FILE=missing", "of-role"},
	} {
		t.Run(id, func(t *testing.T) {
			setEnv(t, profiles+" "+c.settings)
			_, err := Find(t.Context(), "s3://backups", testOptions())
			require.ErrorContains(t, err, "no complete backup")

			sent := <-headers
			require.Regexp(t, "Credential="+id+`/\d+/eu-test-1/`, sent.Get("Authorization"))
			require.Equal(t, c.token, sent.Get("X-Amz-Security-Token"))
		})
	}
}

func TestOpen_FollowsProfile(t *testing.T) {
	config := "AWS_REGION= AWS_CONFIG_FILE=" + tempFile(t, `
[default]
s3 =
  addressing_style = virtual
[profile office]
region = office-1
endpoint_url = http://general.example
[profile split]
region = split-1
endpoint_url = http://general.example
services = stores
s3 =
  max_concurrent_requests = 2
  addressing_style = virtual
[services stores]
s3 =
  endpoint_url = http://s3.example
`)

	for settings, want := range map[string]string{
		"AWS_PROFILE=office": `^http://general.example/backups/k\?.*office-1`,
		"AWS_PROFILE=split":  `^http://backups.s3.example/k\?.*split-1`,
		"AWS_PROFILE=split AWS_ENDPOINT_URL=http://env.example AWS_REGION=env-1": `^http://backups.env.example/k\?.*env-1`,
		"AWS_PROFILE=split AWS_S3_ADDRESSING_STYLE=path":                         `^http://s3.example/backups/k`,
		"AWS_PROFILE=office AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true":            `^https://backups.s3[^/]*amazonaws.com/k`,
		"AWS_ENDPOINT_URL=http://env.example AWS_DEFAULT_REGION=env-1":           `^http://backups.env.example/k\?.*env-1`,
	} {
		t.Run(settings, func(t *testing.T) {
			setEnv(t, accessKey+config+" "+settings)
			b, err := openBucket(t.Context(), "s3://backups", testOptions())
			require.NoError(t, err)

			url, err := b.s3.PresignedGetObject(t.Context(), b.name, "k", time.Minute, nil) // This sends no request.
			require.NoError(t, err)
			require.Regexp(t, want, url.String())
		})
	}
}

func TestOpen_SkipsWhatSDKSkips(t *testing.T) {
	for name, config := range map[string]string{
		"home is not a directory": "/dev/null/.aws/config",
		"another profile's typo":  tempFile(t, "[profile other\n"),
	} {
		t.Run(name, func(t *testing.T) {
			setEnv(t, accessKey+"AWS_CONFIG_FILE="+config)
			_, err := Open(t.Context(), "s3://backups", testOptions())
			require.NoError(t, err)
		})
	}
}

func TestOpen_AssumesRoleAtConfiguredEndpoint(t *testing.T) {
	sts := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>assumed</AccessKeyId>
			<SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken><Expiration>2200-01-01T00:00:00Z</Expiration>
			</Credentials></AssumeRoleResult></AssumeRoleResponse>`)
	}))
	defer sts.Close()
	config := tempFile(t, "[default]\nrole_arn=arn:aws:iam::1:role/backup\nsource_profile=base\n"+
		"[profile base]\naws_access_key_id=base\naws_secret_access_key=s\n")
	setEnv(t, "AWS_ENDPOINT_URL_STS="+sts.URL+" AWS_CONFIG_FILE="+config)

	b, err := openBucket(t.Context(), "s3://backups", testOptions())
	require.NoError(t, err)
	key, err := b.s3.GetCreds()
	require.NoError(t, err)
	require.Equal(t, "assumed", key.AccessKeyID)
}

func TestUpload_RequestsEncryption(t *testing.T) {
	setEnv(t, accessKey)
	headers := make(chan http.Header, 1)
	serveS3(t, func(w http.ResponseWriter, r *http.Request) {
		headers <- r.Header
		w.WriteHeader(http.StatusForbidden)
	})

	for _, e := range []Encryption{{}, {"AES256", ""}, {"aws:kms", ""}, {"aws:kms", "alias/backups"}} {
		opts := testOptions()
		opts.Encryption = e
		b, err := openBucket(t.Context(), "s3://backups", opts)
		require.NoError(t, err)

		err = b.create(t.Context(), "name", nil)
		require.Equal(t, e == Encryption{}, strings.Contains(err.Error(), "whether a policy requires --sse"), err)
		sent := <-headers
		got := Encryption{sent.Get("X-Amz-Server-Side-Encryption"), sent.Get("X-Amz-Server-Side-Encryption-Aws-Kms-Key-Id")}
		require.Equal(t, e, got)
	}
}

// MinIO applies a policy that requires encryption to each part of a copy, and the library cannot request it there.
func TestRename_SatisfiesEncryptionPolicy(t *testing.T) {
	setEnv(t, accessKey)
	serveS3(t, func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.Method == http.MethodHead:
			w.Header().Set("Last-Modified", january(1).Format(http.TimeFormat))
			w.Header().Set("Content-Length", "1")
		case r.Method == http.MethodDelete:
			w.WriteHeader(http.StatusNoContent)
		case r.Header.Get("X-Amz-Server-Side-Encryption") == "":
			w.WriteHeader(http.StatusForbidden)
		default:
			_, _ = io.WriteString(w, "<Result><UploadId>7</UploadId></Result>")
		}
	})

	opts := testOptions()
	opts.Encryption.Algorithm = "AES256"
	b, err := openBucket(t.Context(), "s3://backups", opts)
	require.NoError(t, err)
	require.NoError(t, b.rename(t.Context(), "from", "to"))
}

func TestDenial_BlamesKeyOnlyForItsErrors(t *testing.T) {
	setEnv(t, accessKey)
	for code, want := range map[string]string{
		"VirtualHostDomainRequired": "AWS_S3_ADDRESSING_STYLE=virtual",
		"SignatureDoesNotMatch":     "check the access key",
		"InvalidObjectState":        "archive storage class",
	} {
		serveS3(t, func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(http.StatusForbidden)
			_, _ = io.WriteString(w, "<Error><Code>"+code+"</Code></Error>")
		})
		_, err := Find(t.Context(), "s3://backups", testOptions())
		require.ErrorContains(t, err, want)
	}
}

func TestDownload_TimesOutIfStoreHangs(t *testing.T) {
	setEnv(t, accessKey)
	serveS3(t, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Last-Modified", january(1).Format(http.TimeFormat))
		_, _ = io.WriteString(w, header)
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	})

	opts := testOptions()
	opts.Timeout = 100 * time.Millisecond
	a, err := Open(t.Context(), "s3://backups", opts)
	require.NoError(t, err)

	_, err = a.file("name").Check(t.Context())
	require.ErrorIs(t, err, ErrUnreadable)
}

func TestUpload_IsAbortedAfterInterrupt(t *testing.T) {
	setEnv(t, accessKey)
	requests := make(chan string, 10)
	serveS3(t, func(w http.ResponseWriter, r *http.Request) {
		requests <- r.Method + " " + r.URL.RawQuery
		_, _ = io.WriteString(w, "<InitiateMultipartUploadResult><UploadId>7</UploadId></InitiateMultipartUploadResult>")
	})
	b, err := openBucket(t.Context(), "s3://backups", testOptions())
	require.NoError(t, err)

	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	err = b.create(ctx, "name", func(io.Writer) error {
		interrupt()
		return ctx.Err()
	})

	require.ErrorIs(t, err, context.Canceled)
	require.Len(t, requests, 2)
	require.Equal(t, []string{"POST uploads=", "DELETE uploadId=7"}, []string{<-requests, <-requests})
}

// slowStore is a transport to an object store that takes a minute to receive each part.
type slowStore struct{ received bytes.Buffer }

func (s *slowStore) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	if r.Method != http.MethodPut {
		_, err := w.WriteString("<Result><Bucket>backups</Bucket><UploadId>7</UploadId></Result>")
		return w.Result(), err
	}

	select {
	case <-time.After(time.Minute):
		_, err := s.received.ReadFrom(r.Body)
		return w.Result(), err
	case <-r.Context().Done():
		return nil, r.Context().Err()
	}
}

// A replica discards a backup's read view if no page is requested for 10 s.
func TestUpload_AcceptsPagesDuringSlowPart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := new(slowStore)
		s3, err := minio.NewCore("store", &minio.Options{Transport: store, Region: "eu-test-1"})
		require.NoError(t, err)
		b := &bucket{s3: s3, name: "backups"}

		var written bytes.Buffer
		require.NoError(t, b.create(t.Context(), "name", func(w io.Writer) error {
			for i := range 2*partBytes/kv.PageBytes + 2 {
				start := time.Now()
				_, err := io.MultiWriter(w, &written).Write(bytes.Repeat([]byte{byte(i % 251)}, kv.PageBytes))
				require.NoError(t, err)
				require.LessOrEqual(t, time.Since(start), time.Second)
			}
			return nil
		}))
		require.True(t, bytes.Equal(written.Bytes(), store.received.Bytes()))

		// A failure cancels the part in flight.
		start := time.Now()
		err = b.create(t.Context(), "name", func(w io.Writer) error {
			_, _ = w.Write(written.Bytes()[:partBytes+1])
			return io.ErrUnexpectedEOF
		})
		require.ErrorIs(t, err, io.ErrUnexpectedEOF)
		require.Zero(t, time.Since(start))
	})
}

// uploadResult is a successful response to every request of a multipart upload.
const uploadResult = "<Result><Bucket>backups</Bucket><UploadId>7</UploadId></Result>"

func writeNothing(io.Writer) error { return nil }

// openInMemory opens a bucket whose requests reach handler over in-memory connections, so that time can be virtual.
func openInMemory(t *testing.T, handler http.HandlerFunc) *bucket {
	return openInRegion(t, "here", handler)
}

func openInRegion(t *testing.T, region string, handler http.HandlerFunc) *bucket {
	network := memnet.New(1)
	listener, err := network.Host("store").Listen(t.Context(), "store:80")
	require.NoError(t, err)
	server := &http.Server{Handler: handler, ReadHeaderTimeout: time.Hour}
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(func() { require.NoError(t, server.Close()) })

	transport := &http.Transport{DialContext: func(ctx context.Context, _, address string) (net.Conn, error) {
		conn, err := network.Host("cli").Dial(ctx, "tcp", address)
		return deadlineConn{Conn: conn, timeout: time.Minute}, err
	}}
	t.Cleanup(transport.CloseIdleConnections)

	s3, err := minio.NewCore("store", &minio.Options{Region: region, Transport: &timeoutBreaker{next: transport}, MaxRetries: maxAttempts})
	require.NoError(t, err)
	return &bucket{s3: s3, name: "backups"}
}

func TestUpload_WaitsOutThrottling(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		end := time.Now().Add(5 * time.Second)
		b := openInMemory(t, func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodPut && time.Now().Before(end) {
				http.Error(w, "<Error><Code>SlowDown</Code></Error>", http.StatusServiceUnavailable)
				return
			}
			_, _ = io.WriteString(w, uploadResult)
		})
		require.NoError(t, b.create(t.Context(), "name", writeNothing))
	})
}

func TestAwaitRegion_RetriesOnlyWhileStoreIsUnavailable(t *testing.T) {
	for _, c := range []struct{ status, failures, wantRequests int }{
		{http.StatusServiceUnavailable, maxAttempts - 1, maxAttempts},
		{http.StatusTooManyRequests, maxAttempts, maxAttempts},
		{http.StatusBadRequest, 1, 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			var requests atomic.Int32
			b := openInRegion(t, "", func(w http.ResponseWriter, _ *http.Request) {
				if int(requests.Add(1)) <= c.failures {
					w.WriteHeader(c.status)
					return
				}
				_, _ = io.WriteString(w, "<LocationConstraint>here</LocationConstraint>")
			})

			err := b.awaitRegion(t.Context())
			require.Equal(t, c.failures == maxAttempts, errors.Is(err, errUnavailable), "%v", err)
			require.EqualValues(t, c.wantRequests, requests.Load())
		})
	}
}

func TestUpload_GivesUpSoonIfStoreHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := openInMemory(t, func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() })

		start := time.Now()
		require.ErrorIs(t, b.create(t.Context(), "name", writeNothing), errUnavailable)
		require.Less(t, time.Since(start), 5*time.Minute)
	})
}

func TestRemove_ReportsThatVersionsRemain(t *testing.T) {
	setEnv(t, accessKey)
	for version, want := range map[string]string{"": "^deleted old$", "null": "^deleted old$", "v1": "versioning.*NoncurrentVersionExpiration"} {
		serveS3(t, func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodDelete {
				w.WriteHeader(http.StatusNoContent)
				return
			}
			w.Header().Set("X-Amz-Version-Id", version)
			_, _ = io.WriteString(w, uploadResult)
		})
		var notice string
		opts := testOptions()
		opts.Notify = func(text string) { notice = text }
		a, err := Open(t.Context(), "s3://backups", opts)
		require.NoError(t, err)

		require.NoError(t, a.storage.create(t.Context(), "new", writeNothing))
		require.NoError(t, a.remove(t.Context(), []entry{{name: "old"}}))
		require.Regexp(t, want, notice)
	}
}
