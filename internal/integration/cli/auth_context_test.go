package cli_test

import (
	"cmp"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
)

func TestContextsKeepCredentialsApart(t *testing.T) {
	t.Parallel()
	f, other := clitest.Start(t, 0), clitest.Start(t, 0)
	prod, lab := f.Vars, other.Vars
	other.Expect(cmdutil.ExitOK, "value\n", "secret set only_in_lab")
	sentTo := map[string]string{prod["MUSTER_KEY"]: prod["MUSTER_URL"]}
	f.Dial = func(c cmdutil.Connection) (cmdutil.Fleet, error) {
		if c.Token != "" {
			if sentTo[c.Token] = cmp.Or(sentTo[c.Token], c.URL); sentTo[c.Token] != c.URL {
				t.Errorf("a credential for %s was sent to %s", sentTo[c.Token], c.URL)
			}
		}
		return cmdutil.Dial(c)
	}
	at := func(vars map[string]string) string {
		return " --url " + vars["MUSTER_URL"] + " --ca " + vars["MUSTER_CA"]
	}
	usesLab := func(flags string) bool {
		t.Helper()
		return strings.Contains(f.Succeed("secret ls"+flags), "only_in_lab")
	}

	// A login without a name writes session.json.
	f.Vars = map[string]string{}
	f.Expect(cmdutil.ExitOK, f.AdminPassword(), "auth login"+at(prod))
	if _, err := os.Stat(filepath.Join(f.Dir, "config", "session.json")); err != nil {
		t.Error(err)
	}
	f.Expect(cmdutil.ExitOK, other.AdminPassword(), "auth login --context lab"+at(lab), "muster auth context use lab")
	if out := f.Succeed("auth context ls -o json") + f.Succeed("auth context ls", `\* +default`, `\n +lab +https`); strings.Contains(out, "musop_") {
		t.Errorf("context ls printed a token:\n%s", out)
	}
	if usesLab("") || !usesLab(" --context lab") {
		t.Error("--context does not select the control plane")
	}
	f.Succeed("__complete secret ls --context l", `(?m)^lab$`)
	f.Succeed("auth context use lab")
	if !usesLab("") || usesLab(" --context default") {
		t.Error("context use does not select the control plane")
	}
	f.Expect(cmdutil.ExitForbidden, "", "secret ls"+at(prod), "no credentials")
	f.Expect(cmdutil.ExitUsage, f.AdminPassword(), "auth login"+at(prod), "context lab belongs to")

	f.Vars = map[string]string{"MUSTER_CONTEXT": "default"}
	if usesLab("") {
		t.Error("MUSTER_CONTEXT does not select the control plane")
	}
	f.Vars = prod
	if usesLab("") || !usesLab(" --context lab") {
		t.Error("MUSTER_URL must override the current context, but not --context")
	}
	f.Vars = map[string]string{"MUSTER_KEY": prod["MUSTER_KEY"]}
	f.Expect(cmdutil.ExitUsage, "", "secret ls", "set MUSTER_URL")
	f.Vars["MUSTER_CONTEXT"] = "lab"
	f.Expect(cmdutil.ExitUsage, "", "secret ls", "cannot be combined")

	// MUSTER_URL selects the login to end, not the current context.
	f.Vars = map[string]string{"MUSTER_URL": prod["MUSTER_URL"]}
	f.Succeed("auth logout", "logged out of context default")
	f.Succeed("auth logout", "not logged in at")
	f.Vars = map[string]string{}
	if !usesLab("") {
		t.Error("logout with MUSTER_URL changed the current context")
	}
	f.Expect(cmdutil.ExitOK, f.AdminPassword(), "auth login --context default"+at(prod))

	// Logging out keeps the address. Deleting the current context selects no other.
	f.Vars = map[string]string{}
	f.Succeed("auth logout")
	f.Expect(cmdutil.ExitForbidden, "", "secret ls")
	f.Expect(cmdutil.ExitOK, other.AdminPassword(), "auth login")
	f.Succeed("auth context rm lab --yes")
	f.Expect(cmdutil.ExitNotFound, "", "secret ls", `context "lab" not found`)
	f.Succeed("auth context use default")
	f.Succeed("secret ls")
}
