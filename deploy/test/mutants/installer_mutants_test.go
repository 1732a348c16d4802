package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
)

func TestInstallerMutants(t *testing.T) {
	const setup = "./client/operations/setup"
	caughtBy(t, setup, "TestInstallCompose_",
		mutant.One("an override is never replaced", setup+"/compose_override.go", "return text + fmt", "return fmt"),
		mutant.One("root follows no link to the override", setup+"/compose_override.go", "safepath.OpenFile", "os.OpenFile"),
		mutant.One("a password is never dropped", setup+"/compose_password.go", "case p.Compose.NoPassword:", "case given == \"\":"))
	caughtBy(t, "./deploy/test/integration/operations", "TestSetupProxy_",
		mutant.One("a working login is kept", setup+"/proxy_access.go", "return err == nil, err", "return false, err"))
}
