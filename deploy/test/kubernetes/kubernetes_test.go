package kubernetes

import (
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
)

// TestKubernetes_LosesNoWrite follows the guide, and disrupts the cluster under load. The steps share one release. All
// but the first can be omitted with -skip.
func TestKubernetes_LosesNoWrite(t *testing.T) {
	if os.Getenv("UNDERSTUDY_KUBERNETES") == "" {
		t.Skip("set UNDERSTUDY_KUBERNETES=1: it needs root and the Kubernetes programs, and takes ten minutes")
	}
	if os.Getenv(dirVariable) == "" {
		build.DependOnSources(t)
		runInTestBed(t)
		return
	}

	t.Cleanup(func() {
		if t.Failed() {
			t.Log(sh(t, "set +e; exec 2>&1; kubectl get pods -o wide; kubectl events | tail -30; "+cli+"status; "+
				"kubectl logs -l app.kubernetes.io/name=understudy --prefix --all-containers --ignore-errors --tail 40; true"))
		}
	})

	t.Run("install", install)
	t.Run("impossible values", rejectImpossibleValues)
	t.Run("upgrade", upgradeThreeTimes)
	t.Run("drain", drainEachMachine)
	t.Run("lost node volume", deletePrimaryVolume)
	t.Run("lost monitor volume", deleteLeaderVolume)
	t.Run("scale", scaleUpAndDown)
	t.Run("all pods deleted", deleteAllPods)
	t.Run("power loss", powerOffPrimary)
	t.Run("password rotation", rotateSidecarPassword)
	t.Run("restore", restoreFromS3)
	t.Run("trial", tryOnOneMachine)
}

// upgradeWith returns the guide's upgrade command with further flags.
func upgradeWith(t *testing.T, flags string) string {
	t.Helper()
	return strings.TrimSpace(guide(t, "Upgrade")[0]) + " " + flags
}

func install(t *testing.T) {
	sh(t, "kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
	follow(t, "Install")
	follow(t, "Connect an application")

	background(t, "kubectl port-forward service/understudy 8080")
	await(t, "curl -k https://localhost:8080/livez")
	require.Equal(t, "Ada", follow(t, "From your workstation"))

	// A map that leaves the values survives, and so does its user's access.
	follow(t, "Declare maps and users")
	sh(t, upgradeWith(t, "--set 'maps={prices,stock}'"))
	require.Len(t, status(t).Maps, len(allMaps))
	sh(t, `password=$(kubectl get secret shop -o jsonpath='{.data.password}' | base64 -d)
		curl -f --cacert ca.crt --oauth2-bearer "$password" -X PUT -d 1 https://understudy.default.svc:8080/v1/maps/orders/kv/a`)
}

func rejectImpossibleValues(t *testing.T) {
	for value, want := range map[string]string{
		"monitor.replicaCount=5":    "fixed at installation",
		"clusterDomain=other":       "fixed at installation",
		"node.persistence.size=9Gi": "node.persistence is fixed",
		"fullnameOverride=other":    "would start an empty cluster",
		"existingSecret=other":      "Secret other with the key",
	} {
		require.Contains(t, sh(t, "! "+upgradeWith(t, "--set "+value+" 2>&1")), want)
	}
}

func upgradeThreeTimes(t *testing.T) {
	// None of these may change an immutable field. The storage class does not exist, so later steps fail if it applies.
	const customized = " --set commonLabels.team=shop,commonAnnotations.owner=shop,global.storageClass=missing" +
		",node.serviceAccountName=default --set-literal 'existingSecret={{ .Release.Name }}'"

	for _, tag := range []string{"next", "", "next"} {
		before := status(t).Maps[0].Epoch
		library, plainHTTP := underLoad(t, func() { sh(t, upgradeWith(t, "--set image.tag="+tag+customized)) })

		require.Greater(t, status(t).Maps[0].Epoch, before, "the primary was not restarted")
		for _, w := range []*writer{library, plainHTTP} {
			require.NoError(t, errors.Join(w.failures...), w.name)
			require.Less(t, w.longestPause, 2*time.Second, w.name)
		}
	}
}

func drainEachMachine(t *testing.T) {
	for _, machine := range []string{"k1", "k2", "k3"} {
		t.Setenv("MACHINE", machine)
		library, _ := underLoad(t, func() {
			follow(t, "Drain a machine")
			require.Empty(t, sh(t, "kubectl get pods -o name --field-selector spec.nodeName=$MACHINE"))
			sh(t, "kubectl uncordon $MACHINE")
		})
		require.NoError(t, errors.Join(library.failures...))
	}
}

func deletePrimaryVolume(t *testing.T) { deleteVolume(t, status(t).Maps[0].Primary) }

func deleteLeaderVolume(t *testing.T) { deleteVolume(t, status(t).Leader) }

func deleteVolume(t *testing.T, pod string) {
	t.Helper()
	t.Setenv("POD", pod)
	const volumeName = "kubectl get pvc data-$POD -o jsonpath='{.spec.volumeName}'"
	before := sh(t, volumeName)

	library, _ := underLoad(t, func() { follow(t, "Replace a volume") })
	require.NoError(t, errors.Join(library.failures...))
	require.NotEqual(t, before, sh(t, volumeName))
}

func scaleUpAndDown(t *testing.T) {
	library, _ := underLoad(t, func() {
		follow(t, "Scale")
		await(t, cli+"map list | grep understudy-node-2")

		steps := guide(t, "Scale down")
		sh(t, steps[0])
		await(t, "maps=$("+cli+"map list) && [[ $maps != *understudy-node-2* ]] && "+cli+"health")
		sh(t, steps[1])
	})
	require.NoError(t, errors.Join(library.failures...))
}

func deleteAllPods(t *testing.T) {
	const listUIDs = "kubectl get pods -o jsonpath='{.items[*].metadata.uid}'"
	underLoad(t, func() {
		old := strings.Fields(sh(t, listUIDs))
		require.NotEmpty(t, old)

		// kubectl 1.34 can wait forever for a pod that its StatefulSet has already re-created under the same name.
		sh(t, "kubectl delete pods --all --wait=false")
		for _, uid := range old {
			await(t, "uids=$("+listUIDs+") && [[ $uids != *"+uid+"* ]]")
		}
	})
}

func powerOffPrimary(t *testing.T) {
	machine := sh(t, "kubectl get pod -o jsonpath='{.spec.nodeName}' "+status(t).Maps[0].Primary)
	losePower := func() {
		sh(t, "deploy/testbed.sh power_off "+machine)
		sh(t, "kubectl wait --for=condition=Ready=Unknown --timeout=2m node/"+machine)
		sh(t, "./client put outage yes --login app.login --timeout 30s")

		start := time.Now()
		sh(t, "deploy/testbed.sh power_on "+machine)
		awaitHealthy(t)
		t.Logf("healthy %s after the power returned", time.Since(start).Round(time.Second))
	}

	// The application must outlive the machine.
	sh(t, "kubectl cordon "+machine)
	deployApplication(t)
	sh(t, "kubectl uncordon "+machine)

	behindSidecar(t, func() { underLoad(t, losePower) })
}

func rotateSidecarPassword(t *testing.T) {
	deployApplication(t)
	behindSidecar(t, func() {
		sh(t, cli+`user rotate app --write-login - > app.login
			kubectl create secret generic app-login --from-file=app.login --dry-run=client -o yaml | kubectl -n shop replace -f -`)
		await(t, inApplication+"cat /login/app.login | cmp - app.login")
		sh(t, cli+"user rotate app --finish")
	})
}

func restoreFromS3(t *testing.T) {
	sh(t, `mkdir -p minio/backups
		printf '%s\n' AWS_ACCESS_KEY_ID=minioadmin AWS_SECRET_ACCESS_KEY=minioadmin AWS_REGION=us-east-1 \
			AWS_ENDPOINT_URL=http://10.0.0.254:9000 > s3.env`)
	background(t, "minio server minio")
	await(t, "curl -f http://localhost:9000/minio/health/cluster")

	want := readAll(t)
	follow(t, "Back up")
	follow(t, "Uninstall")
	require.Empty(t, sh(t, "kubectl get pvc -o name"))

	follow(t, "Restore")
	require.Equal(t, want, readAll(t))
}

func tryOnOneMachine(t *testing.T) {
	follow(t, "Uninstall")
	sh(t, "kubectl cordon k2 k3")
	require.Regexp(t, `(?s)killed understudy-node-\d\n.* took over .*"name": "Paola"`, follow(t, "Try it on one machine"))
}
