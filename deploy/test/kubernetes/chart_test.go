package kubernetes

import (
	"errors"
	"io"
	"os"
	"os/exec"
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

// object holds the fields of a manifest that the tests inspect.
type object struct {
	Kind     string
	Metadata struct {
		Name   string
		Labels map[string]any
	}
	Spec struct {
		Selector        map[string]any
		PublishNotReady bool `yaml:"publishNotReadyAddresses"`
		Template        *object
		JobTemplate     *object `yaml:"jobTemplate"`
	}
}

// podLabels returns the labels of the pods that o creates.
func (o *object) podLabels() map[string]any {
	switch {
	case o.Spec.JobTemplate != nil:
		return o.Spec.JobTemplate.podLabels()
	case o.Spec.Template != nil:
		return o.Spec.Template.podLabels()
	}
	return o.Metadata.Labels
}

// render returns the chart's objects by KIND/NAME.
func render(t *testing.T, values string) map[string]*object {
	t.Helper()
	out, err := helm(t, "template", "understudy", chart, "--set", values)
	require.NoError(t, err, out)

	objects := map[string]*object{}
	decoder := yaml.NewDecoder(strings.NewReader(out))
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

func TestChart_PassesLint(t *testing.T) {
	requireHelm(t)
	for _, values := range []string{"--values=" + chart + "/values.yaml", "--values=" + chart + "/values-trial.yaml", "--set=" + allFeatures} {
		out, err := helm(t, "lint", "--strict", chart, values)
		require.NoError(t, err, out)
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
		require.Subset(t, objects[name].podLabels(), selector, name)
	}
	for _, name := range []string{"CronJob/understudy-backup", "Job/understudy-provisioning", "Pod/understudy-test"} {
		require.NotSubset(t, objects[name].podLabels(), selector, name)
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
		"backup.keep=0":            "keep",
		"backup.destination=/tmp":  "s3://",
		"backup.existingSecret=s3": "no bucket",
		"podMonitor.enabled=true":  "require a login",

		"node.podLabels.understudy/member=no":                   "remove it from podLabels",
		"backup.destination=s3://minio:9000/b":                  "pattern",
		allFeatures + ",backup.destination=s3://b":              "one place",
		allFeatures + ",users[0].can=admin,users[0].map=orders": "administrator of one map",
	} {
		out, err := helm(t, "template", "understudy", chart, "--set", values)
		require.Error(t, err, values)
		require.Contains(t, out, want)
	}
}
