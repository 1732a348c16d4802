package daemon

import (
	"fmt"
	"runtime"

	"github.com/prometheus/client_golang/prometheus"

	"understudy.example/pkg/sys/version"
)

// registerBuildInfo registers the metric understudy_build_info. It is always 1, and has the
// version as labels.
func registerBuildInfo(reg prometheus.Registerer, role string) error {
	number, revision := version.Info()
	info := prometheus.NewGauge(prometheus.GaugeOpts{
		Name: "understudy_build_info",
		Help: "Always 1; the labels tell the role and the build.",
		ConstLabels: prometheus.Labels{
			"role": role, "version": number, "revision": revision, "go_version": runtime.Version(),
		},
	})
	info.Set(1)
	if err := reg.Register(info); err != nil {
		return fmt.Errorf("register understudy_build_info: %w", err)
	}
	return nil
}
