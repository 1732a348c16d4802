package kubernetes

import (
	"bufio"
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// application is a Deployment that lacks the sidecar. It mounts the sidecar's volume only so that a test can see when
// the Secret's changes arrive.
const application = `apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: shop
          image: localhost/sandbox:latest
          imagePullPolicy: Never
          volumeMounts: [{name: understudy-login, mountPath: /login}]
          securityContext:
            runAsUser: 1000
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
`

// inApplication runs a BusyBox command in the application's container.
const inApplication = "kubectl -n shop exec -i deployment/shop -c shop -- /busybox "

// deployApplication runs the application with the guide's sidecar until the test ends. It has a namespace of its own,
// where the cluster's short names do not resolve.
func deployApplication(t *testing.T) {
	t.Helper()
	t.Setenv("APPLICATION", application)
	t.Setenv("SIDECAR", guide(t, "Add the sidecar")[0])
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(sh(t, "exec 2>&1; kubectl -n shop events; kubectl -n shop logs -l app=shop -c understudy --tail 40 || true"))
		}
		sh(t, "kubectl delete namespace shop")
	})

	sh(t, `kubectl create namespace shop
		kubectl label namespace shop pod-security.kubernetes.io/enforce=restricted
		kubectl -n shop create secret generic app-login --from-file=app.login
		kubectl patch --local -f - --patch "$SIDECAR" -o yaml <<<"$APPLICATION" | kubectl -n shop create -f -
		kubectl -n shop rollout status deployment/shop --timeout=2m`)
}

// behindSidecar calls disrupt while the application increments a counter in each map. It requires that no request
// failed, and that each was applied exactly once.
func behindSidecar(t *testing.T, disrupt func()) {
	t.Helper()
	post := startHTTPClient(t)
	counter := strings.ReplaceAll(t.Name(), "/", "-")
	counts := map[string]int{}
	sidecar := &writer{name: "sidecar", put: func(w write) error {
		counts[w.mapName]++
		sum, err := post("http://127.0.0.1:7379/v1/maps/" + w.mapName + "/kv/" + counter + "?increment=1")
		if err == nil && sum != strconv.Itoa(counts[w.mapName]) {
			return fmt.Errorf("increment %d of map %s returned %q", counts[w.mapName], w.mapName, sum)
		}
		return err
	}}

	var running sync.WaitGroup
	ctx, stop := context.WithCancel(t.Context())
	defer running.Wait()
	defer stop()
	running.Go(func() { sidecar.run(ctx) })

	disrupt()
	stop()
	running.Wait()

	// The disruption's last step may have taken effect after the last request.
	for _, name := range allMaps {
		require.NoError(t, sidecar.put(write{mapName: name}))
	}

	sidecar.logResults(t)
	require.NotEmpty(t, sidecar.acknowledged)
	require.Empty(t, sidecar.failures, "failed requests")

	stored := readAll(t)
	for name, count := range counts {
		require.Equal(t, strconv.Itoa(count), stored[write{name, counter}], "counter of map %s", name)
	}
}

// startHTTPClient returns a function that sends one POST request from the application's container, with no retry or
// idempotency key, and returns the response's body or wget's error message. All requests share one shell, because
// kubectl takes far longer to start than a request does.
func startHTTPClient(t *testing.T) (post func(url string) (string, error)) {
	t.Helper()
	shell := command(t.Context(), "exec "+inApplication+"sh")
	stdin, err := shell.StdinPipe()
	require.NoError(t, err)
	stdout, err := shell.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, shell.Start())
	t.Cleanup(func() { _ = shell.Wait() }) // It was killed.

	lines := bufio.NewReader(stdout)
	return func(url string) (string, error) {
		// The unquoted substitution puts all output on one line.
		if _, err := fmt.Fprintf(stdin, "echo $(timeout 15 wget -q -O - --post-data '' '%s' 2>&1)\n", url); err != nil {
			return "", err
		}
		line, err := lines.ReadString('\n')
		return strings.TrimSpace(line), err
	}
}
