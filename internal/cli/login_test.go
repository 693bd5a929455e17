package cli

import (
	"path/filepath"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sim/dev"
)

// A session is shorter than a day, so by this computer's clock it ends before it begins.
func TestLoginToControlPlaneThatIsBehind(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 1, func(c *dev.Config) { c.Now = func() time.Time { return time.Now().Add(-api.MaxEnrollmentSkew) } })
	const password = "a long enough password\n"
	f.expect(exitOK, password, "operator create ann")
	url := f.vars["MUSTER_URL"]
	f.vars = nil
	f.expect(exitOK, password, "login --name ann --url "+url+" --ca "+filepath.Join(f.dir, "dev", "control", "tls", "ca.pem"))
	f.succeed("node ls")
}
