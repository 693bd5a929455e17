// These tests use the console in Chromium, with real mouse and keyboard events,
// against the simulated fleet of "muster dev".
package browser_test

import (
	"context"
	"net/url"
	"os"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/client"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/sim/dev/devtest"
	"muster.internal/internal/testbed"
)

func TestMain(m *testing.M) {
	testbed.Tune()
	testbed.UseMemoryTempDir()
	auth.UseMinimumPasswordCost()
	os.Exit(m.Run())
}

// chromium returns the path of the browser, or skips the test.
func chromium(t *testing.T) string {
	t.Helper()
	if !testbed.Thorough() {
		t.Skip("set MUSTER_SUITE=thorough to test in a browser")
	}
	return testbed.Program(t, "chromium")
}

// A fleet is a running "muster dev" installation.
type fleet struct {
	*dev.Dev
	admin    *client.Client
	link     string // the one-time sign-in link
	origin   string // of the console
	password string // of the operator admin
}

// startFleet starts an installation whose machines use 127.network.0.0/16.
func startFleet(t *testing.T, network byte, cfg dev.Config) *fleet {
	t.Helper()
	chromium(t) // skip early
	in := devtest.Start(t, network, cfg)
	link, err := in.Dev.OpenConsole(t.Context())
	check(t, err)
	u, err := url.Parse(link)
	check(t, err)
	return &fleet{Dev: in.Dev, admin: in.Admin, link: link, origin: "http://" + u.Host, password: in.Password}
}

// openBrowser starts a browser and follows the sign-in link.
func (f *fleet) openBrowser(t *testing.T) *browser {
	t.Helper()
	b := newBrowser(t, f.origin)
	b.open(strings.TrimPrefix(f.link, f.origin))
	b.waitForText("h1", "Overview")
	return b
}

func (f *fleet) waitForDemo(t *testing.T) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testbed.Patience)
	defer cancel()
	check(t, f.WaitForDemo(ctx))
}

func (f *fleet) machine(t *testing.T, ref string) api.MachineDetail {
	t.Helper()
	m, err := f.admin.MachineView(t.Context(), ref)
	check(t, err)
	return m
}

// addModule adds a module version and makes it desired.
func (f *fleet) addModule(t *testing.T, definition string) {
	t.Helper()
	m, err := module.ParseDraft("definition", []byte(definition))
	check(t, err)
	_, err = f.admin.AddModule(t.Context(), api.AddModuleRequest{Module: m})
	check(t, err)
}

// latestRollout returns the newest rollout of a module, or the zero value.
func (f *fleet) latestRollout(t *testing.T, module string) api.Rollout {
	t.Helper()
	found, err := f.admin.Rollouts(t.Context(), api.RolloutFilter{Module: module})
	if check(t, err); len(found.Items) == 0 {
		return api.Rollout{}
	}
	return found.Items[0]
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
