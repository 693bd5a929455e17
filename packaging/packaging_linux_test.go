package packaging

import (
	"crypto/sha256"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// The postinstall script neither starts nor restarts a service, so it must print the command that does. Removing the package has
// stopped the services, and an upgrade leaves them running. succeeds is a shell pattern of the systemctl calls that succeed.
func TestInstallNamesServicesToStart(t *testing.T) {
	script, err := os.ReadFile("muster.postinstall")
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct{ name, flags, succeeds, want string }{
		{name: "first installation", succeeds: "daemon-reload"},
		{name: "upgrade", flags: "--flag", succeeds: "*", want: "restart musterd muster-booter muster-booter@eno3"},
		{
			name: "after a removal", flags: "--flag", succeeds: "daemon-reload|*is-enabled*",
			want: "enable --now musterd muster-booter muster-booter@eno3 muster-backup.timer",
		},
	} {
		dir := t.TempDir()
		for name, content := range map[string]string{
			"musterd.env":            "MUSTERD_FLAGS=" + c.flags,
			"muster-booter.env":      "MUSTER_BOOTER_FLAGS=" + c.flags,
			"muster-booter-eno3.env": "MUSTER_BOOTER_FLAGS=" + c.flags,
		} {
			if err := os.WriteFile(filepath.Join(dir, name), []byte(content+"\n"), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		fakeSystemctl := `systemctl() { case "$*" in ` + c.succeeds + ") ;; *) return 1 ;; esac; }\n"
		local := strings.NewReplacer("/etc/muster", dir, "/run/systemd/system", dir, "/var/lib", dir, "systemd-sysusers", "true").Replace(string(script))
		out, err := exec.Command("sh", "-c", fakeSystemctl+local).CombinedOutput()
		if err != nil {
			t.Fatalf("%s: %v: %s", c.name, err, out)
		}
		_, arguments, _ := strings.Cut(string(out), "run: systemctl ")
		got := slices.Sorted(strings.FieldsSeq(arguments))
		if want := slices.Sorted(strings.FieldsSeq(c.want)); !slices.Equal(got, want) {
			t.Errorf("%s: the script advises systemctl with %q, want %q; it printed %q", c.name, got, want, out)
		}
	}
}

// The state directories outlive the package. If postinstall has to create an account again, it must give that account its old
// directories, and no others. The keys are shell patterns of the accounts that exist, and the values the wanted calls of chown.
func TestNewAccountsTakeOverOldState(t *testing.T) {
	script, err := os.ReadFile("muster.postinstall")
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	for _, name := range []string{"musterd", "muster-booter", "muster-booter-eno3", "muster-host"} {
		if err := os.Mkdir(filepath.Join(dir, name), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	local := strings.NewReplacer("/var/lib/", "", "/run/systemd/system", "absent", "systemd-sysusers", "true").Replace(string(script))
	const booters = "muster-booter: muster-booter/\nmuster-booter: muster-booter-eno3/\n"
	for existing, want := range map[string]string{"*": "", "musterd": booters, "nobody": "musterd: musterd/\n" + booters} {
		fakes := `chown() { echo "$2 $3"; }; id() { case $1 in ` + existing + ") ;; *) return 1 ;; esac; }\n"
		c := exec.Command("sh", "-c", fakes+local)
		c.Dir = dir
		out, err := c.CombinedOutput()
		if err != nil {
			t.Fatalf("postinstall with the accounts %s: %v: %s", existing, err, out)
		}
		if string(out) != want {
			t.Errorf("with the accounts %s, the calls of chown are %q, want %q", existing, out, want)
		}
	}
}

func TestInstallRefusesLoginAccount(t *testing.T) {
	script, err := os.ReadFile("muster.preinstall")
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		action, entry string
		wantRefusal   bool
	}{
		{"install", "", false},
		{"install", "musterd:x:1000:1000::/home/musterd:/bin/bash", true},
		{"install", "musterd:x:1000:1000::/home/musterd:", true},
		{"upgrade", "musterd:x:999:999::/var/lib/musterd:/usr/sbin/nologin", false},
		{"upgrade", "musterd:x:999:999::/var/lib/musterd:/bin/false", false},
		{"abort-upgrade", "musterd:x:1000:1000::/home/musterd:/bin/bash", false},
	} {
		fakeGetent := "getent() { echo " + c.entry + "; }\n"
		out, err := exec.Command("sh", "-c", fakeGetent+string(script), "preinstall", c.action).CombinedOutput()
		namesAccount := strings.Contains(string(out), "the account musterd has a login shell")
		if (err != nil) != c.wantRefusal || namesAccount != c.wantRefusal {
			t.Errorf("%s with the account %q: got %v and %q, want a refusal: %v", c.action, c.entry, err, out, c.wantRefusal)
		}
	}
}

// A unit in /etc takes precedence over the package's. The postinstall script must warn if such a unit runs a program other than
// the packaged one in /usr/bin.
func TestInstallNamesUnitThatHidesThePackage(t *testing.T) {
	for program, name := range map[string]string{
		"muster-host": "muster-host.postinstall", "musterd": "muster.postinstall", "muster-booter": "muster.postinstall",
	} {
		script, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		dir := t.TempDir()
		unit := filepath.Join(dir, program+".service")
		local := strings.NewReplacer("/etc/systemd/system", dir, "/run", dir, "systemd-sysusers", "true").Replace(string(script))
		for content, want := range map[string]bool{
			"[Service]\nExecStart=/usr/local/bin/" + program + " --flag\n": true,
			"[Service]\nExecStart=/usr/bin/" + program + " --flag\n":       false,
			"": false, // masked
		} {
			if err := os.WriteFile(unit, []byte(content), 0o600); err != nil {
				t.Fatal(err)
			}
			out, err := exec.Command("sh", "-c", "id() { :; }; systemctl() { :; }\n"+local, name, "configure").CombinedOutput()
			if err != nil {
				t.Fatalf("%s: %v: %s", name, err, out)
			}
			if strings.Contains(string(out), unit+" hides") != want {
				t.Errorf("with the unit %q: got %q, want a warning: %t", content, out, want)
			}
		}
	}
}

// dpkg runs the old package's preremove and then the new one's postinstall. An agent that someone had stopped stays stopped
// across an upgrade, but is started after a removal and a new installation, or if it had failed.
func TestUpgradeLeavesStoppedAgentStopped(t *testing.T) {
	dir := t.TempDir()
	run := func(name, state string, args ...string) string {
		script, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		fake := "systemctl() { case $1 in is-active) echo " + state + " ;; start) echo STARTED ;; esac; }\n"
		local := strings.NewReplacer("/run/systemd/system", dir, "/run", dir).Replace(string(script))
		out, err := exec.Command("sh", append([]string{"-c", fake + local, name}, args...)...).CombinedOutput()
		if err != nil {
			t.Fatalf("%s: %v: %s", name, err, out)
		}
		return string(out)
	}
	for _, c := range []struct {
		action, state string
		starts        bool
	}{
		{action: "upgrade", state: "inactive", starts: false},
		{action: "remove", state: "inactive", starts: true},
		{action: "upgrade", state: "failed", starts: true},
	} {
		run("muster-host.preremove", c.state, c.action)
		out := run("muster-host.postinstall", c.state, "configure", "1.0.0")
		if strings.Contains(out, "STARTED") != c.starts {
			t.Errorf("%s with the agent %s: the scripts printed %q, want a start: %t", c.action, c.state, out, c.starts)
		}
	}
}

// "muster init" edits these files on every server. If a package changed them too, even in a comment, dpkg
// would ask which version to keep: an unattended upgrade would fail, and a wrong answer would lose the settings.
func TestShippedSettingsNeverChange(t *testing.T) {
	for name, want := range map[string]string{
		"muster-booter.env": "d9bc7109663471c8af9d97296b048f7685716259797466144bd513498ee03122",
		"musterd.env":       "017538388aed7d3327be2271c40c69c39ce6face7c7b08f7f5aaf6993ca3ca22",
	} {
		content, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		if fmt.Sprintf("%x", sha256.Sum256(content)) != want {
			t.Errorf("%s differs from the released file; put defaults in the program or its unit, and explanations in a guide", name)
		}
	}
}
