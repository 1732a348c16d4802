package kubernetes

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"

	"understudy.example/deploy/internal/build"
	"understudy.example/pkg/testkit/testsize"
)

const (
	chart = repository + "/deploy/helm"
	// allFeatures enables every optional template.
	allFeatures = "maps={orders},users[0].name=shop,users[0].can=write,users[0].existingSecret=shop," +
		"backup.existingClaim=backups,podMonitor.enabled=true,podMonitor.existingSecret=metrics," +
		"node.extraEnv[0].name=A,node.extraEnv[0].value=b,node.extraArgs={--pprof},node.podLabels.team=shop," +
		"jobs.extraVolumes[0].name=ca,jobs.extraVolumeMounts[0].name=ca,jobs.extraVolumeMounts[0].mountPath=/ca"
)

func requireHelm(t *testing.T) {
	t.Helper()
	testsize.FullOnly(t)
	build.DependOnSources(t)
	if _, err := exec.LookPath("helm"); err != nil && os.Getenv("CI") == "" {
		t.Skip("helm is not installed")
	}
}

func helm(t *testing.T, args ...string) (string, error) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "helm", append(args, "--kube-version=1.30.0")...)
	cmd.Env = []string{"HOME=" + t.TempDir()}
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// podOwners lists the objects that create the five kinds of pod.
var podOwners = []string{
	"StatefulSet/understudy-monitor", "StatefulSet/understudy-node", "CronJob/understudy-backup", "Job/understudy-provisioning", "Pod/understudy-test",
}

// object holds the fields of a manifest that the tests inspect.
type object struct {
	Kind     string
	Metadata struct {
		Name        string
		Labels      map[string]any
		Annotations map[string]any
	}
	Spec struct {
		Selector        map[string]any
		PublishNotReady bool `yaml:"publishNotReadyAddresses"`
		Template        *object
		JobTemplate     *object `yaml:"jobTemplate"`
		Containers      []struct {
			Image           string
			Args            []string
			SecurityContext map[string]any `yaml:"securityContext"`
		}
		Other map[string]any `yaml:",inline"`
	}
}

// pod returns the pod that o creates.
func (o *object) pod() *object {
	switch {
	case o.Spec.JobTemplate != nil:
		return o.Spec.JobTemplate.pod()
	case o.Spec.Template != nil:
		return o.Spec.Template.pod()
	}
	return o
}

// parse returns the objects in manifests by KIND/NAME. It rejects duplicate keys.
func parse(t *testing.T, manifests string) map[string]*object {
	t.Helper()
	objects := map[string]*object{}
	decoder := yaml.NewDecoder(strings.NewReader(manifests))
	for {
		var o object
		err := decoder.Decode(&o)
		if errors.Is(err, io.EOF) {
			return objects
		}
		require.NoError(t, err)
		objects[o.Kind+"/"+o.Metadata.Name] = &o
	}
}

// render returns the chart's objects by KIND/NAME.
func render(t *testing.T, values string, flags ...string) map[string]*object {
	t.Helper()
	out, err := helm(t, append([]string{"template", "understudy", chart, "--set", values}, flags...)...)
	require.NoError(t, err, out)
	return parse(t, out)
}

// valuesFile returns a flag that passes values as a file.
func valuesFile(t *testing.T, values string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "values.yaml")
	require.NoError(t, os.WriteFile(file, []byte(values), 0o600))
	return "--values=" + file
}

// parentChart returns a chart that contains Understudy's as a subchart.
func parentChart(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	require.NoError(t, os.CopyFS(dir+"/charts/understudy", os.DirFS(chart)))
	require.NoError(t, os.WriteFile(dir+"/Chart.yaml", []byte("{apiVersion: v2, name: app, version: 1.0.0}"), 0o600))
	return dir
}

// renderSubchart is like render, for the values of a parent chart.
func renderSubchart(t *testing.T, values string, flags ...string) map[string]*object {
	t.Helper()
	out, err := helm(t, append([]string{"template", "understudy", parentChart(t), valuesFile(t, values)}, flags...)...)
	require.NoError(t, err, out)
	return parse(t, out)
}

func toYAML(t *testing.T, value any) string {
	t.Helper()
	out, err := yaml.Marshal(value)
	require.NoError(t, err)
	return string(out)
}

func TestChart_PassesLint(t *testing.T) {
	requireHelm(t)
	for _, values := range []string{"--values=" + chart + "/values.yaml", "--values=" + chart + "/values-trial.yaml", "--set=" + allFeatures} {
		out, err := helm(t, "lint", "--strict", chart, values)
		require.NoError(t, err, out)
	}
}

func TestChart_ScrapesSidecarOfGuide(t *testing.T) {
	requireHelm(t)
	selector := render(t, allFeatures)["PodMonitor/understudy-proxies"].Spec.Selector["matchLabels"]
	require.NotEmpty(t, selector)

	sidecar := guide(t, "Add the sidecar")[0]
	for label := range strings.Lines(toYAML(t, selector)) {
		require.Contains(t, sidecar, strings.TrimSpace(label))
	}
}

// A job's pod behind the Service would refuse connections, and one under the budget would block every eviction.
func TestChart_SelectsOnlyMonitorsAndNodes(t *testing.T) {
	requireHelm(t)
	objects := render(t, allFeatures)

	selector := objects["Service/understudy"].Spec.Selector
	require.Equal(t, selector, objects["PodDisruptionBudget/understudy"].Spec.Selector["matchLabels"])
	require.Equal(t, selector, objects["PodMonitor/understudy"].Spec.Selector["matchLabels"])

	for _, name := range []string{"StatefulSet/understudy-monitor", "StatefulSet/understudy-node"} {
		require.Subset(t, objects[name].pod().Metadata.Labels, selector, name)
	}
	for _, name := range []string{"CronJob/understudy-backup", "Job/understudy-provisioning", "Pod/understudy-test"} {
		require.NotSubset(t, objects[name].pod().Metadata.Labels, selector, name)
	}
}

func TestChart_PublishesUnreadyAddressesOnlyToPeers(t *testing.T) {
	requireHelm(t)
	published := map[string]bool{}
	for _, o := range render(t, "monitor.replicaCount=1") {
		if o.Kind == "Service" {
			published[o.Metadata.Name] = o.Spec.PublishNotReady
		}
	}
	require.Equal(t, map[string]bool{"understudy": false, "understudy-monitor-0": true, "understudy-node-0": true, "understudy-node-1": true}, published)
}

func TestChart_ExplainsImpossibleValues(t *testing.T) {
	requireHelm(t)
	longestName := "fullnameOverride=" + strings.Repeat("a", 44)
	render(t, longestName)

	for values, want := range map[string]string{
		longestName + "a":          "at most 44 characters",
		"monitor.replicaCount=2":   "must be 1, 3 or 5",
		"node.replicaCount=1":      "needs a standby",
		"node.replicas=3":          "replicas",
		"maps={default}":           "always exists",
		"maps={a/b}":               "pattern",
		"backup.keep=-1":           "keep",
		"backup.destination=/tmp":  "s3://",
		"backup.existingSecret=s3": "no bucket",
		"podMonitor.enabled=true":  "require a login",

		"node.podLabels.understudy/member=no":                    "remove it from node.podLabels",
		"jobs.podLabels.understudy/member=yes":                   "remove it from jobs.podLabels",
		`commonLabels.app\.kubernetes\.io/name=shop`:             "remove it from commonLabels",
		`commonLabels.app\.kubernetes\.io/managed-by=shop`:       "Helm overwrites",
		`commonAnnotations.helm\.sh/hook=test`:                   "remove it from commonAnnotations",
		`existingSecret=\{\{ .Values.nameOverride }}`:            "renders an empty name",
		"node.affinity.nodeAfinity.a=b":                          "nodeAfinity",
		"global.compatibility.openshift.adaptSecurityContext=on": "adaptSecurityContext",
		"backup.destination=s3://minio:9000/b":                   "pattern",
		allFeatures + ",backup.destination=s3://b":               "one place",
		allFeatures + ",users[0].can=admin,users[0].map=orders":  "administrator of one map",
	} {
		out, err := helm(t, "template", "understudy", chart, "--set", values)
		require.Error(t, err, values)
		require.Contains(t, out, want)
	}
}

func TestChart_CustomizesEveryPod(t *testing.T) {
	requireHelm(t)
	objects := render(t, allFeatures, valuesFile(t, `
commonLabels: {tier: common, cost: "42"}
commonAnnotations: {mesh: common, owner: shop}
monitor: &pod
  podLabels: {tier: ""}
  podAnnotations: {mesh: "false", checksum/secret: "{{ abc }}"}
  serviceAccountName: store
  priorityClassName: high
  affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: []}}}
  topologySpreadConstraints: [{topologyKey: zone}, {topologyKey: rack, labelSelector: {}}]
node: *pod
jobs: *pod`))

	for _, name := range podOwners {
		pod := objects[name].pod()
		require.Subset(t, pod.Metadata.Labels, map[string]any{"tier": "", "cost": "42"}, name)
		require.Subset(t, pod.Metadata.Annotations, map[string]any{"mesh": "false", "owner": "shop", "checksum/secret": "{{ abc }}"}, name)
		require.Subset(t, pod.Spec.Other, map[string]any{"serviceAccountName": "store", "priorityClassName": "high"}, name)
		require.Contains(t, pod.Spec.Other["affinity"], "nodeAffinity", name)

		// Only a constraint without a selector gets the chart's.
		constraints := pod.Spec.Other["topologySpreadConstraints"].([]any)
		_, component, _ := strings.Cut(name, "/understudy-")
		require.Contains(t, toYAML(t, constraints[0]), "app.kubernetes.io/component: "+component)
		require.YAMLEq(t, "{topologyKey: rack, labelSelector: {}}", toYAML(t, constraints[1]), name)
	}
}

func TestChart_AddsAffinityToItsOwn(t *testing.T) {
	requireHelm(t)
	objects := render(t, "node.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].topologyKey=rack")

	affinity := toYAML(t, objects["StatefulSet/understudy-node"].pod().Spec.Other["affinity"])
	require.Contains(t, affinity, "topologyKey: rack")
	require.Contains(t, affinity, "topologyKey: kubernetes.io/hostname")
}

func TestChart_MergesCommonMetadata(t *testing.T) {
	requireHelm(t)
	objects := render(t, allFeatures, valuesFile(t, `
commonLabels: {team: shop, app.kubernetes.io/version: custom, release: common}
commonAnnotations: {owner: shop, scheme: common}
service: {annotations: {scheme: internal}}
podMonitor: {labels: {release: prometheus}}`))
	objects["the backup's Job"] = objects["CronJob/understudy-backup"].Spec.JobTemplate

	for name, o := range objects {
		require.Subset(t, o.Metadata.Labels, map[string]any{"team": "shop", "app.kubernetes.io/version": "custom"}, name)
		require.Equal(t, "shop", o.Metadata.Annotations["owner"], name)
		require.NotContains(t, toYAML(t, o.Spec.Selector), "team", name)
	}
	require.Equal(t, "internal", objects["Service/understudy"].Metadata.Annotations["scheme"])
	require.Equal(t, "prometheus", objects["PodMonitor/understudy"].Metadata.Labels["release"])
	require.Equal(t, "post-install,post-upgrade", objects["Job/understudy-provisioning"].Metadata.Annotations["helm.sh/hook"])
	require.Equal(t, "test", objects["Pod/understudy-test"].Metadata.Annotations["helm.sh/hook"])
}

func TestChart_PassesBackupKey(t *testing.T) {
	requireHelm(t)
	template := func(values string) (string, error) {
		return helm(t, "template", "understudy", chart, "--set", "backup.destination=s3://b,"+values)
	}

	for values, want := range map[string]string{
		"backup.existingKeySecret=age": `(?s)value: /etc/understudy-backup/key\n.*mountPath: /etc/understudy-backup,.*secretName: "age"`,
		"backup.unencrypted=true":      `UNDERSTUDY_BACKUP_KEY_FILE\s+value: none\n`,
	} {
		out, err := template(values)
		require.NoError(t, err, out)
		require.NotEmpty(t, parse(t, out))
		require.Regexp(t, want, out)
		require.Equal(t, 1, strings.Count(out, "UNDERSTUDY_BACKUP_KEY_FILE"), "other jobs must not get it")
	}

	out, err := template("backup.existingKeySecret=age,backup.unencrypted=true")
	require.Error(t, err)
	require.Contains(t, out, "encrypted or not")
}

func TestChart_BacksUpWithUploadOnlyIdentity(t *testing.T) {
	requireHelm(t)
	objects := render(t, "backup.destination=s3://b,backup.keep=0,backup.serviceAccountName=uploader,jobs.serviceAccountName=jobs")

	backup := objects["CronJob/understudy-backup"].pod()
	require.Equal(t, []string{"save", "s3://b", "--keep=0"}, backup.Spec.Containers[0].Args)
	require.Equal(t, "uploader", backup.Spec.Other["serviceAccountName"])
	require.Equal(t, "jobs", objects["Pod/understudy-test"].Spec.Other["serviceAccountName"])
}

func TestChart_LeavesIDsToOpenShift(t *testing.T) {
	requireHelm(t)
	for _, test := range []struct {
		setting, api string
		wantIDs      bool
	}{
		{"disabled", "security.openshift.io/v1", true},
		{"auto", "other/v1", true},
		{"auto", "security.openshift.io/v1", false},
		{"force", "other/v1", false},
	} {
		objects := render(t, allFeatures+",securityContext.runAsUser=1,securityContext.runAsGroup=1", "--api-versions="+test.api,
			"--set=global.compatibility.openshift.adaptSecurityContext="+test.setting)

		for _, name := range podOwners {
			spec := objects[name].pod().Spec
			contexts := toYAML(t, spec.Other["securityContext"]) + toYAML(t, spec.Containers[0].SecurityContext)
			require.Contains(t, contexts, "runAsNonRoot: true")
			for _, id := range []string{"runAsUser:", "runAsGroup:", "fsGroup:"} {
				require.Equal(t, test.wantIDs, strings.Contains(contexts, id), "%s %s %v", name, id, test)
			}
		}
	}
}

func TestSubchart_UsesGlobalRegistryAndPullSecrets(t *testing.T) {
	requireHelm(t)
	for repository, want := range map[string]string{
		"localhost/understudy":   "mirror.example/understudy:1",
		"team/understudy":        "mirror.example/team/understudy:1",
		"own.example/understudy": "own.example/understudy:1",
		"own:5000/understudy":    "own:5000/understudy:1",
	} {
		objects := renderSubchart(t, `
global: {imageRegistry: mirror.example, imagePullSecrets: [a, {name: b}, c], otherChart: true}
understudy: {imagePullSecrets: [{name: a}], image: {tag: "1"}, maps: [orders], backup: {existingClaim: backups}}`,
			"--set=understudy.image.repository="+repository)

		for _, name := range podOwners {
			spec := objects[name].pod().Spec
			require.Equal(t, want, spec.Containers[0].Image, name)
			require.YAMLEq(t, "[{name: a}, {name: b}, {name: c}]", toYAML(t, spec.Other["imagePullSecrets"]), name)
		}
	}
}

func TestSubchart_SelectsStorageClass(t *testing.T) {
	requireHelm(t)
	for values, want := range map[string]any{
		"global: {}":                       nil,
		"global: {defaultStorageClass: a}": "a",
		"global: {storageClass: '-'}":      "",

		"global: {defaultStorageClass: a, storageClass: b}":                                 "b",
		"{global: {storageClass: b}, understudy: {node: {persistence: {storageClass: c}}}}": "c",
		"{global: {storageClass: b}, understudy: {ignoreGlobalStorageClass: true}}":         nil,
	} {
		claims := renderSubchart(t, values)["StatefulSet/understudy-node"].Spec.Other["volumeClaimTemplates"].([]any)
		require.Equal(t, want, claims[0].(map[string]any)["spec"].(map[string]any)["storageClassName"], values)
	}
}

func TestSubchart_ExpandsSecretNames(t *testing.T) {
	requireHelm(t)
	out, err := helm(t, "template", "shop", parentChart(t), valuesFile(t, `
understudy:
  existingSecret: "{{ .Release.Name }}-store"
  users: [{name: app, can: read, existingSecret: "{{ .Release.Name }}-user"}]
  backup: {destination: "s3://b", existingSecret: "{{ .Release.Name }}-s3"}
  podMonitor: {enabled: true, existingSecret: "{{ .Release.Name }}-metrics"}`))
	require.NoError(t, err, out)

	require.NotContains(t, out, "{{")
	for _, name := range []string{"shop-store", "shop-user", "shop-s3", "shop-metrics"} {
		require.Contains(t, out, name)
	}
}

// serveStatefulSets starts an API server that contains only the StatefulSets in manifests, and returns the flags with
// which the chart's lookups use it.
func serveStatefulSets(t *testing.T, manifests string) []string {
	t.Helper()
	const collection = "/apis/apps/v1/namespaces/default/statefulsets"
	responses := map[string]string{"/version": `{"gitVersion": "v1.30.0", "major": "1", "minor": "30"}`, "/api": `{"versions": ["v1"]}`}

	// Helm discovers every kind that the chart renders or looks up.
	var groups []string
	for group, kinds := range map[string][]string{
		"": {"Pod", "Service", "PersistentVolumeClaim", "Secret"}, "apps": {"StatefulSet"}, "policy": {"PodDisruptionBudget"},
	} {
		var resources []string
		for _, kind := range kinds {
			resources = append(resources, fmt.Sprintf(`{"name": "%ss", "kind": %q, "namespaced": true}`, strings.ToLower(kind), kind))
		}

		url := "/api/v1"
		if group != "" {
			url = "/apis/" + group + "/v1"
			groups = append(groups, fmt.Sprintf(`{"name": %q, "versions": [{"groupVersion": "%[1]s/v1", "version": "v1"}]}`, group))
		}
		responses[url] = fmt.Sprintf(`{"groupVersion": %q, "resources": [%s]}`, path.Join(group, "v1"), strings.Join(resources, ","))
	}
	responses["/apis"] = `{"groups": [` + strings.Join(groups, ",") + `]}`

	var items []string
	for _, o := range parse(t, manifests) {
		metadata := map[string]any{"name": o.Metadata.Name, "labels": o.Metadata.Labels, "annotations": o.Metadata.Annotations}
		item, err := json.Marshal(map[string]any{"apiVersion": "apps/v1", "kind": o.Kind, "metadata": metadata})
		require.NoError(t, err)
		responses[collection+"/"+o.Metadata.Name] = string(item)
		items = append(items, string(item))
	}
	responses[collection] = `{"apiVersion": "apps/v1", "kind": "StatefulSetList", "items": [` + strings.Join(items, ",") + `]}`

	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		response, ok := responses[r.URL.Path]
		if !ok {
			http.NotFound(w, r)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		_, _ = io.WriteString(w, response) // Helm reports a failed request.
	}))
	t.Cleanup(server.Close)
	return []string{"--kube-apiserver=" + server.URL, "--dry-run=server", "--disable-openapi-validation", "--take-ownership"}
}

func TestChart_UpgradeKeepsImmutableFields(t *testing.T) {
	requireHelm(t)
	released, err := os.ReadFile("testdata/statefulsets-0.9.0.yaml")
	require.NoError(t, err)

	for scenario, upgraded := range map[string]map[string]*object{
		"defaults":        render(t, ""),
		"common metadata": render(t, "commonLabels.team=shop,commonAnnotations.owner=shop,node.podLabels.tier=data"),
		// The global class was set after the volumes were installed without one.
		"global class": renderSubchart(t, "global: {storageClass: fast}", serveStatefulSets(t, string(released))...),
	} {
		for name, want := range parse(t, string(released)) {
			got := upgraded[name]
			delete(got.Spec.Other, "replicas")
			require.Equal(t, want.Spec.Other, got.Spec.Other, scenario)
			require.Equal(t, want.Spec.Selector, got.Spec.Selector, scenario)
			require.Subset(t, got.Metadata.Annotations, want.Metadata.Annotations, scenario)
		}
	}
}

func TestSubchart_RejectsChangedGlobalStorageClass(t *testing.T) {
	requireHelm(t)
	args := []string{"template", "understudy", parentChart(t), "--show-only=charts/understudy/templates/statefulsets.yaml"}
	installed, err := helm(t, append(args, "--set=global.storageClass=fast")...)
	require.NoError(t, err, installed)
	args = append(args, serveStatefulSets(t, installed)...)

	out, err := helm(t, append(args, "--set=global.storageClass=fast")...)
	require.NoError(t, err, out)
	require.Equal(t, installed, out)

	out, err = helm(t, append(args, "--set=global.storageClass=slow")...)
	require.Error(t, err)
	require.Contains(t, out, "persistence is fixed")
}
