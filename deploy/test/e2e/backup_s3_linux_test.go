package e2e

import (
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

const s3Prefix = "s3://backups/shop"

// TestMinIOBackup_SavesAndRestores runs the CLI against a real object store. The steps share a cluster and a bucket.
func TestMinIOBackup_SavesAndRestores(t *testing.T) {
	testsize.FullOnly(t)
	requireMinIO(t)
	s := &s3Backups{fixture: startCluster(t, encrypted)}
	s.endpoint = s.startMinIO("backups")

	s.checkRotation()
	s.checkRejections()
	s.checkBrokenUploads()
	s.checkBrokenDownloads()
	s.checkIncompleteBackup()
}

// TestMinIOBackup_WorksWithUploadOnlyKey runs the daily service's command under a policy that denies reads, deletions and
// unencrypted uploads. A new cluster is then restored with a key that can read, from a profile.
func TestMinIOBackup_WorksWithUploadOnlyKey(t *testing.T) {
	testsize.FullOnly(t)
	requireMinIO(t)
	s := &s3Backups{fixture: startCluster(t, encrypted)}
	s.endpoint = s.startMinIO("backups")
	uploader := s.restrictedKey(`
		{"Effect": "Allow", "Action": ["s3:PutObject", "s3:AbortMultipartUpload"], "Resource": ["arn:aws:s3:::backups/*"]},
		{"Effect": "Deny", "Action": ["s3:PutObject"], "Resource": ["arn:aws:s3:::backups/*"],
			"Condition": {"Null": {"s3:x-amz-server-side-encryption": [true]}}}`)

	require.Contains(t, s.dailyBackup(uploader+" UNDERSTUDY_BACKUP_KEEP=0").stderr, "no key is set")
	uploader += " UNDERSTUDY_BACKUP_KEY_FILE=none"
	require.Contains(t, s.dailyBackup(uploader).stderr, "pass --keep 0")
	require.Contains(t, s.dailyBackup(uploader+" UNDERSTUDY_BACKUP_KEEP=0").stderr, "requires --sse")
	for i := range 10 {
		s.succeeds(s.client("put", "day", fmt.Sprint(i)))
		s.succeeds(s.dailyBackup(uploader + " UNDERSTUDY_BACKUP_KEEP=0 UNDERSTUDY_BACKUP_SSE=AES256"))
	}
	require.Equal(t, 10, strings.Count(s.succeeds(s.backup("", "list", s3Prefix)), " yes "))

	profile := s.tempFile("config", fmt.Sprintf("[profile office]\nendpoint_url = %s\naws_access_key_id = %s\naws_secret_access_key = %s\n",
		s.endpoint, minioKeyID, minioSecret))
	s.Close()
	restored := &s3Backups{fixture: newFixture(t, encrypted)}
	restored.succeeds(restored.backup("AWS_ACCESS_KEY_ID= AWS_SECRET_ACCESS_KEY= AWS_PROFILE=office AWS_CONFIG_FILE="+profile, "restore", s3Prefix))
	require.Equal(t, "9\n", restored.succeeds(restored.client("get", "day")))
}

// restrictedKey returns the settings for a temporary access key with the given policy statements.
func (s *s3Backups) restrictedKey(statements string) string {
	role, err := credentials.NewSTSAssumeRole(s.endpoint, credentials.STSAssumeRoleOptions{
		AccessKey: minioKeyID, SecretKey: minioSecret, Policy: `{"Version": "2012-10-17", "Statement": [` + statements + `]}`,
	})
	require.NoError(s.t, err)

	var key credentials.Value
	s.await("MinIO issues keys", func() bool {
		key, err = role.GetWithContext(&credentials.CredContext{Client: &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}})
		return err == nil
	})
	return fmt.Sprintf("AWS_ACCESS_KEY_ID=%s AWS_SECRET_ACCESS_KEY=%s AWS_SESSION_TOKEN=%s", key.AccessKeyID, key.SecretAccessKey, key.SessionToken)
}

// dailyBackup runs the command of the package's backup service, with settings as in backup.env.
func (s *s3Backups) dailyBackup(settings string) runResult {
	command := regexp.MustCompile(`(?s)\nExecStart=/bin/sh -c '(.*?)'\n`).FindStringSubmatch(document(s.t, "deploy/package/backup.service"))[1]
	command = strings.NewReplacer("$$", "$", "exec understudy", `exec "$0"`).Replace(command)

	settings += " UNDERSTUDY_BACKUP_DEST=" + s3Prefix + " UNDERSTUDY_LISTEN=" + strings.TrimPrefix(s.MonitorURL(), "http://")
	return s.runWith(settings, "/bin/sh", "-c", command, binaries.Client)
}

// s3Backups is a cluster that is backed up to MinIO.
type s3Backups struct {
	*fixture
	endpoint string
}

// backup runs a backup command as in the container image, without a home or temporary directory. setting, if not empty,
// overrides a variable.
func (s *s3Backups) backup(setting string, args ...string) runResult {
	s.t.Helper()
	return s.runWith(setting, append([]string{binaries.Client, "backup"}, args...)...)
}

func (s *s3Backups) runWith(setting string, command ...string) runResult {
	s.t.Helper()
	env := []string{
		"-i", "AWS_CONFIG_FILE=/nonexistent", "AWS_SHARED_CREDENTIALS_FILE=/nonexistent",
		"TMPDIR=/nonexistent", "UNDERSTUDY_MONITOR=" + s.MonitorURL(), "UNDERSTUDY_SECRET_FILE=" + s.SecretFile(),
		"AWS_ENDPOINT_URL=" + s.endpoint, "AWS_ACCESS_KEY_ID=" + minioKeyID, "AWS_SECRET_ACCESS_KEY=" + minioSecret,
	}
	return s.run("env", slices.Concat(env, strings.Fields(setting), command)...)
}

func (s *s3Backups) succeeds(o runResult) (stdout string) {
	s.t.Helper()
	require.Zero(s.t, o.code, o.stderr)
	return o.stdout
}

// requireFailure checks that a backup command fails with the message, and leaves the bucket unchanged.
func (s *s3Backups) requireFailure(message, setting string, args ...string) {
	s.t.Helper()
	before := s.objects()
	o := s.backup(setting, args...)
	s.t.Log(o.stderr)

	require.Equal(s.t, 1, o.code)
	require.Contains(s.t, o.stderr, message)
	require.NotRegexp(s.t, "a-wrong-secret|"+minioSecret, o.stderr)
	require.Equal(s.t, before, s.objects())
}

// save takes a backup and returns its URL.
func (s *s3Backups) save(setting, keep string) string {
	s.t.Helper()
	var result struct{ Location string }
	out := s.succeeds(s.backup(setting, "save", s3Prefix, "--keep", keep, "-o", "json"))
	require.NoError(s.t, json.Unmarshal([]byte(out), &result))
	return result.Location
}

// objects returns the URLs under the prefix. MinIO stores each object in a directory of that name.
func (s *s3Backups) objects() (urls []string) {
	s.t.Helper()
	entries, err := os.ReadDir(filepath.Join(s.DataDir("minio"), "data", "backups", "shop"))
	require.NoError(s.t, err)
	for _, e := range entries {
		urls = append(urls, s3Prefix+"/"+e.Name())
	}
	return urls
}

// proxy starts a proxy to MinIO that lets fault modify each exchange, and returns the setting that selects it.
func (s *s3Backups) proxy(fault func(http.ResponseWriter, *http.Request) http.ResponseWriter) string {
	target, err := url.Parse(s.endpoint)
	require.NoError(s.t, err)
	forward := httputil.NewSingleHostReverseProxy(target)
	forward.Transport = &http.Transport{DisableKeepAlives: true}
	forward.ErrorLog = log.New(io.Discard, "", 0)

	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { forward.ServeHTTP(fault(w, r), r) }))
	s.t.Cleanup(server.Close)
	return "AWS_ENDPOINT_URL=" + server.URL
}

func (s *s3Backups) checkRotation() {
	require.Contains(s.t, s.backup("", "save", s3Prefix).stderr, "no key is set")

	var saved []string
	choice := "UNDERSTUDY_BACKUP_KEY_FILE=none"
	for _, value := range []string{"first", "second", "third"} {
		s.succeeds(s.client("put", "name", value))
		saved = append(saved, s.save(choice, "2"))
		choice = "" // A prefix with plain backups continues.
	}
	require.Equal(s.t, saved[1:], s.objects())
	require.Contains(s.t, s.succeeds(s.backup("", "verify", s3Prefix+"/")), saved[2])

	for value, source := range map[string]string{"second": saved[1], "third": s3Prefix} {
		s.succeeds(s.backup("", "restore", source, "--map", value))
		require.Equal(s.t, value+"\n", s.succeeds(s.client("get", "name", "--map", value)))
	}
}

func (s *s3Backups) checkRejections() {
	for _, command := range []string{"save", "verify", "restore"} {
		s.requireFailure("check the access key", "AWS_SECRET_ACCESS_KEY=a-wrong-secret", command, s3Prefix)
		s.requireFailure("bucket missing does not exist", "", command, "s3://missing/shop")
	}
	s.requireFailure("no complete backup", "", "verify", strings.TrimSuffix(s3Prefix, "p"))

	unresponsive := s.proxy(func(_ http.ResponseWriter, r *http.Request) http.ResponseWriter {
		<-r.Context().Done()
		panic(http.ErrAbortHandler)
	})
	s.requireFailure("timeout", unresponsive, "verify", s3Prefix, "--timeout", "200ms")
}

func (s *s3Backups) checkBrokenUploads() {
	// Random values do not compress, so the backup needs two parts of 8 MiB.
	value := make([]byte, 90_000)
	for i := range 100 {
		_, _ = rand.Read(value) // It never returns an error.
		s.succeeds(s.client("put", fmt.Sprint("large", i), base64.StdEncoding.EncodeToString(value)))
	}

	var breaks atomic.Int32
	breaking := s.proxy(func(w http.ResponseWriter, r *http.Request) http.ResponseWriter {
		if r.URL.Query().Get("partNumber") == "2" && breaks.Add(-1) >= 0 {
			_, _ = io.CopyN(io.Discard, r.Body, r.ContentLength/2)
			panic(http.ErrAbortHandler)
		}
		return w
	})

	breaks.Store(1000)
	s.requireFailure("the object store is unavailable", breaking, "save", s3Prefix, "--keep", "1")

	// A single break is retried.
	breaks.Store(1)
	saved := s.save(breaking, "1")
	require.Equal(s.t, []string{saved}, s.objects())
}

// truncatingWriter breaks the connection after a number of bytes.
type truncatingWriter struct {
	http.ResponseWriter
	remaining int
}

func (t *truncatingWriter) Write(b []byte) (int, error) {
	t.remaining -= len(b)
	if t.remaining < 0 {
		panic(http.ErrAbortHandler)
	}
	return t.ResponseWriter.Write(b)
}

// checkBrokenDownloads lets a restore verify the backup, and breaks all later downloads.
func (s *s3Backups) checkBrokenDownloads() {
	var downloads atomic.Int32
	breaking := s.proxy(func(w http.ResponseWriter, r *http.Request) http.ResponseWriter {
		if path.Ext(r.URL.Path) == ".gz" && downloads.Add(1) > 1 {
			return &truncatingWriter{w, 2 << 20}
		}
		return w
	})

	s.requireFailure("nothing was restored", breaking, "restore", s3Prefix, "--from", "default", "--map", "partial")
	require.NotContains(s.t, s.succeeds(s.client("map", "list")), "partial")
	s.requireFailure("the object store is unavailable", breaking, "verify", s3Prefix)
}

func (s *s3Backups) checkIncompleteBackup() {
	for _, name := range []string{"second", "third"} { // each would add a timeout
		s.succeeds(s.client("map", "delete", name, "--yes", name))
	}
	complete := s.objects()[0]
	s.kill("app1", "app2")

	// On a busy host, the short timeout can also expire at the monitor or the object store.
	s.await("an incomplete backup is stored", func() bool {
		o := s.backup("", "save", s3Prefix, "--keep", "1", "--timeout", "1s")
		require.NotZero(s.t, o.code)
		return strings.Contains(o.stdout, ".jsonl.gz.incomplete\n")
	})
	if !s.paused() {
		require.Len(s.t, s.objects(), 2)
		require.Contains(s.t, s.succeeds(s.backup("", "verify", s3Prefix)), complete)
	}
}
