package archive

import (
	"io"
	"net/http"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSave_WithoutKeyChangesNothingInEncryptedArchive(t *testing.T) {
	const plain, encrypted = ".gz", ".gz.age"
	ours := func(day int) string { return formatName(ourCluster, january(day)) }
	theirs := func(day int) string { return formatName(otherCluster, january(day)) }

	for name, c := range map[string]struct {
		files      []string
		isRejected bool
	}{
		"empty":                  {nil, false},
		"encrypted":              {[]string{ours(1), ours(2) + encrypted, ours(3) + plain + ".1.tmp"}, true},
		"incomplete":             {[]string{ours(1), ours(2) + encrypted + incompleteSuffix}, true},
		"plain again":            {[]string{ours(1) + encrypted, ours(2) + plain}, false},
		"plain in the future":    {[]string{ours(1) + encrypted, ours(200) + plain}, true},
		"lost cluster":           {[]string{theirs(1) + encrypted}, true},
		"other cluster encrypts": {[]string{ours(1) + plain, theirs(2) + encrypted}, false},
		"other cluster is plain": {[]string{ours(1) + encrypted, theirs(2) + plain}, true},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			for _, file := range c.files {
				f.put(file, "")
			}

			if c.isRejected {
				for keep := range 2 {
					_, err := f.save(keep, backupOf(1, 0), nil)
					require.ErrorContains(t, err, "no key is set")
					f.requireFiles(c.files)
				}
				f.opts.Keys = Unencrypted()
			}
			f.mustSave(1, backupOf(1, 0))
		})
	}
}

// Only the encrypted backup shows that the first one precedes a loss.
func TestSave_WithoutKeyRetainsBackupsBeforeEncryptedOne(t *testing.T) {
	f := newFixtureWithKey(t)
	precious := f.putDaily(backupOf(9, 0))
	emptied := f.mustSave(1, backupOf(0, 0))

	f.opts.Keys = Unencrypted()
	for range 3 {
		f.requireFiles(precious, emptied, f.mustSave(1, backupOf(9, 0)))
	}
}

func TestSave_NeedsKeyForNewPrefix(t *testing.T) {
	setEnv(t, accessKey)
	existing := "<Contents><Key>" + formatName(otherCluster, january(1)) + "</Key></Contents>"

	for name, c := range map[string]struct {
		keys       Keys
		listStatus int
		listing    string
		wantErr    string
	}{
		"new":                     {Keys{}, http.StatusOK, "", "no key is set"},
		"with a key":              {keysOf(t, newKey(t)), http.StatusOK, "", ""},
		"with none":               {Unencrypted(), http.StatusOK, "", ""},
		"existing":                {Keys{}, http.StatusOK, existing, ""},
		"upload only":             {Keys{}, http.StatusForbidden, "", `"none"`},
		"upload only, with none":  {Unencrypted(), http.StatusForbidden, "", ""},
		"upload only, with a key": {keysOf(t, newKey(t)), http.StatusForbidden, "", ""},
		"listing fails":           {Keys{}, http.StatusBadRequest, "", "list s3://backups"},
	} {
		t.Run(name, func(t *testing.T) {
			serveS3(t, func(w http.ResponseWriter, r *http.Request) {
				if r.Method == http.MethodGet {
					w.WriteHeader(c.listStatus)
					_, _ = io.WriteString(w, "<ListBucketResult>"+c.listing+"</ListBucketResult>")
					return
				}
				if c.wantErr != "" {
					t.Errorf("unexpected request: %s %s", r.Method, r.URL)
				}
				_, _ = io.WriteString(w, uploadResult)
			})
			opts := testOptions()
			opts.Keys = c.keys
			a, err := Open(t.Context(), "s3://backups", opts)
			require.NoError(t, err)

			_, err = a.Save(t.Context(), SaveRequest{Cluster: ourCluster, Time: january(2), Write: writeNothing})
			if c.wantErr == "" {
				require.NoError(t, err)
			} else {
				require.ErrorContains(t, err, c.wantErr)
			}
		})
	}
}

func TestKeys_CheckSaveProtectsEncryptedFile(t *testing.T) {
	keys := keysOf(t, newKey(t))
	file := tempFile(t, encode(t, keys, "text"))
	require.ErrorContains(t, Keys{}.CheckSave(file, 0), "no key is set")
	require.NoError(t, keys.CheckSave(file, 0))
	require.NoError(t, Unencrypted().CheckSave(file, 0))

	require.NoError(t, os.WriteFile(file, []byte(backupOf(1, 0)), 0o600))
	require.NoError(t, Keys{}.CheckSave(file, 0))
}
