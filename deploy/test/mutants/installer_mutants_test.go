package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
)

func TestInstallerMutants(t *testing.T) {
	const installer = "./client/operations/proxysetup"
	caughtBy(t, installer, "TestInstallCompose_",
		mutant.One("an override is never replaced", installer+"/compose_override.go", "return text + fmt", "return fmt"),
		mutant.One("root follows no link to the override", "client/operations/host/edit.go", "safepath.OpenFile", "os.OpenFile"),
		mutant.One("a password is never dropped", installer+"/compose_password.go", "case p.Compose.NoPassword:", "case given == \"\":"))
	caughtBy(t, "./deploy/test/integration/operations", "TestSetupProxy_",
		mutant.One("a working login is kept", installer+"/access.go", "return err == nil, err", "return false, err"))
}
