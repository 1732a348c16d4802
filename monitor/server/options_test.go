package server

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

// Only flags given on the command line cause a warning, not defaults.
func TestLogIgnoredFlags_ReportsOnlyGivenFlags(t *testing.T) {
	var text strings.Builder
	o := DefaultOptions()
	cluster := o.Settings
	cluster.MinReplicas, cluster.Retries, cluster.RequestTimeout = 2, 5, protocol.Duration(time.Second)
	o.GivenFlags = []string{"name", "min-replicas", "request-timeout", "replication-factor"}
	o.logIgnoredFlags(cluster, zerolog.New(&text))
	require.Equal(t, 2, strings.Count(text.String(), "ignoring flag"))
	require.Contains(t, text.String(), `"flag":"--min-replicas","value":"1","cluster":"2"`)
	require.Contains(t, text.String(), `"flag":"--request-timeout","value":"10s","cluster":"1s"`)
}

func TestPeers_ParseAndValidate(t *testing.T) {
	peers, err := ParsePeers("m1=127.0.0.1:8080, m2=127.0.0.1:8090")
	require.NoError(t, err)
	require.Equal(t, []Peer{{Name: "m1", Address: "127.0.0.1:8080"}, {Name: "m2", Address: "127.0.0.1:8090"}}, peers)
	for _, text := range []string{"", "m1", "m1=", "=h:1", "m1=h:1,"} {
		_, err := ParsePeers(text)
		require.ErrorContains(t, err, "NAME=host:port", text)
	}
	_, err = ParsePeers("m1=h1:1,m2=h2:1,https://store/votes")
	require.ErrorContains(t, err, "vote=https://HOST/BUCKET/PREFIX")

	o := DefaultOptions()
	o.Data = t.TempDir()
	require.NoError(t, o.Validate())
	require.Empty(t, o.advertised())
	o.Peers = []Peer{{Name: "m1", Address: "h1:8080"}, {Name: "m2", Address: "h2:8080"}}
	require.NoError(t, o.Validate())
	require.Equal(t, "h1:8080", o.advertised())

	o.Advertise, o.Listen = "h1:8080", "127.0.0.1:8090"
	require.NoError(t, o.Validate(), "a proxy may forward the connections")
	o.Advertise, o.Listen = "", "127.0.0.1:8080"

	for want, change := range map[string]func(*Options){
		"m3 is missing":           func(o *Options) { o.Name = "m3" },
		"--advertise: \"h1\" is":  func(o *Options) { o.Advertise, o.Peers = "h1", nil },
		"--moved-from: \"h1\" is": func(o *Options) { o.MovedFrom = "h1" },
		"use the same address":    func(o *Options) { o.Advertise = "other:1" },
		"--peers lists m1 at h1:8080, but --listen is 127.0.0.1:8090": func(o *Options) { o.Listen = "127.0.0.1:8090" },
		"--peers lists m1 at 127.0.0.2:8080, but --listen is 127.0.0.1:8080": func(o *Options) {
			o.Peers = []Peer{{Name: "m1", Address: "127.0.0.2:8080"}}
		},
		"is not of the form host:port":        func(o *Options) { o.Peers = []Peer{{Name: "m1", Address: "h1"}} },
		"is listed twice":                     func(o *Options) { o.Peers = append(o.Peers, Peer{Name: "m2", Address: "h3:1"}) },
		"m3=h2:8080 is listed":                func(o *Options) { o.Peers = append(o.Peers, Peer{Name: "m3", Address: "h2:8080"}) },
		"\"m@3\" is not a valid monitor name": func(o *Options) { o.Peers = append(o.Peers, Peer{Name: "m@3", Address: "h3:1"}) },
		"data directory is required":          func(o *Options) { o.Data = "" },
	} {
		bad := o
		bad.Peers = append([]Peer(nil), o.Peers...)
		change(&bad)
		require.ErrorContains(t, bad.Validate(), want)
	}
}

// Each option accepts values at its limits, and the error for other values states the limits.
func TestValidate_EnforcesLimits(t *testing.T) {
	name, host := strings.Repeat("m", 63), strings.Repeat("h", 253)
	peers := func(n int) (out []Peer) {
		for i := range n {
			out = append(out, Peer{Name: fmt.Sprint("m", i+1), Address: fmt.Sprint("h", i+1, ":8080")})
		}
		return out
	}
	for _, c := range []struct {
		change  func(*Options)
		wantErr string // empty if the options are valid
	}{
		{func(o *Options) { o.Name = name }, ""},
		{func(o *Options) { o.Name = name + "m" }, "is not a valid monitor name: use 1 to 63 letters"},
		{func(o *Options) { o.Advertise = host + ":65535" }, ""},
		{func(o *Options) { o.Advertise = host + "h:1" }, "with a host of up to 253 letters"},
		{func(o *Options) { o.Listen = host + "h:1" }, "with a host of up to 253 letters"},
		{func(o *Options) { o.Peers = []Peer{{Name: "m1", Address: host + ":8080"}} }, ""},
		{func(o *Options) { o.Peers = []Peer{{Name: "m1", Address: host + "h:8080"}} }, "with a host of up to 253 letters"},
		{func(o *Options) { o.Peers = peers(2); o.Peers[1].Address = "h2:65536" }, `port "65536" of "h2:65536" is not a number from 1 to 65535`},
		{func(o *Options) { o.Peers = peers(64) }, ""},
		{func(o *Options) { o.Peers = peers(65) }, "--peers lists 65 monitors: the maximum is 64"},
	} {
		o := DefaultOptions()
		o.Data, o.Encryption.Insecure = t.TempDir(), true
		c.change(&o)
		if c.wantErr == "" {
			require.NoError(t, o.Validate())
		} else {
			require.ErrorContains(t, o.Validate(), c.wantErr)
		}
	}
}

func TestHook_ValidatesURLAndSecret(t *testing.T) {
	for _, good := range []Hook{
		{}, {Command: "./start-a-node"}, {URL: "https://example.org/x", Secret: []byte("s")}, {URL: "http://127.0.0.1:9"},
	} {
		require.NoError(t, good.validate())
	}
	require.ErrorContains(t, Hook{Secret: []byte("s")}.validate(), "requires --webhook")
	for _, bad := range []string{"example.org", "ftp://example.org", ":", "https://"} {
		require.ErrorContains(t, Hook{URL: bad}.validate(), "is not a URL")
	}
}
