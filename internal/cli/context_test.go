package cli

import (
	"cmp"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func (f *testFleet) adminPassword() string {
	f.t.Helper()
	password, err := os.ReadFile(filepath.Join(f.dir, "dev", "admin.password"))
	if err != nil {
		f.t.Fatal(err)
	}
	return string(password)
}

func TestContextsKeepCredentialsApart(t *testing.T) {
	t.Parallel()
	f, other := newTestFleet(t, 0), newTestFleet(t, 0)
	prod, lab := f.vars, other.vars
	other.expect(exitOK, "value\n", "secret set only_in_lab")
	sentTo := map[string]string{prod["MUSTER_KEY"]: prod["MUSTER_URL"]}
	f.dial = func(c connection) (fleet, error) {
		if c.token != "" {
			if sentTo[c.token] = cmp.Or(sentTo[c.token], c.url); sentTo[c.token] != c.url {
				t.Errorf("a credential for %s was sent to %s", sentTo[c.token], c.url)
			}
		}
		return dial(c)
	}
	at := func(vars map[string]string) string {
		return " --url " + vars["MUSTER_URL"] + " --ca " + vars["MUSTER_CA"]
	}
	usesLab := func(flags string) bool {
		t.Helper()
		return strings.Contains(f.succeed("secret ls"+flags), "only_in_lab")
	}

	// A login without a name writes session.json.
	f.vars = map[string]string{}
	f.expect(exitOK, f.adminPassword(), "login"+at(prod))
	if _, err := os.Stat(filepath.Join(f.dir, "config", "session.json")); err != nil {
		t.Error(err)
	}
	f.expect(exitOK, other.adminPassword(), "login --context lab"+at(lab), "muster context use lab")
	if out := f.succeed("context ls -o json") + f.succeed("context ls", `\* +default`, `\n +lab +https`); strings.Contains(out, "musop_") {
		t.Errorf("context ls printed a token:\n%s", out)
	}
	if usesLab("") || !usesLab(" --context lab") {
		t.Error("--context does not select the control plane")
	}
	f.succeed("__complete secret ls --context l", `(?m)^lab$`)
	f.succeed("context use lab")
	if !usesLab("") || usesLab(" --context default") {
		t.Error("context use does not select the control plane")
	}
	f.expect(exitForbidden, "", "secret ls"+at(prod), "no credentials")
	f.expect(exitUsage, f.adminPassword(), "login"+at(prod), "context lab belongs to")

	f.vars = map[string]string{"MUSTER_CONTEXT": "default"}
	if usesLab("") {
		t.Error("MUSTER_CONTEXT does not select the control plane")
	}
	f.vars = prod
	if usesLab("") || !usesLab(" --context lab") {
		t.Error("MUSTER_URL must override the current context, but not --context")
	}
	f.vars = map[string]string{"MUSTER_KEY": prod["MUSTER_KEY"]}
	f.expect(exitUsage, "", "secret ls", "set MUSTER_URL")
	f.vars["MUSTER_CONTEXT"] = "lab"
	f.expect(exitUsage, "", "secret ls", "cannot be combined")

	// MUSTER_URL selects the login to end, not the current context.
	f.vars = map[string]string{"MUSTER_URL": prod["MUSTER_URL"]}
	f.succeed("logout", "logged out of context default")
	f.succeed("logout", "not logged in at")
	f.vars = map[string]string{}
	if !usesLab("") {
		t.Error("logout with MUSTER_URL changed the current context")
	}
	f.expect(exitOK, f.adminPassword(), "login --context default"+at(prod))

	// Logging out keeps the address. Deleting the current context selects no other.
	f.vars = map[string]string{}
	f.succeed("logout")
	f.expect(exitForbidden, "", "secret ls")
	f.expect(exitOK, other.adminPassword(), "login")
	f.succeed("context rm lab --yes")
	f.expect(exitNotFound, "", "secret ls", `context "lab" not found`)
	f.succeed("context use default")
	f.succeed("secret ls")
}
