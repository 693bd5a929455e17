package container

import (
	"os"
	"testing"
)

func TestLostFirewallRules(t *testing.T) {
	const empty, filled = "-P FORWARD ACCEPT\n", "-P FORWARD DROP\n-A FORWARD -j DOCKER-USER\n"
	dir := t.TempDir()
	for _, step := range []struct {
		name, pid, rules string
		lost             bool
	}{
		{"Docker does not use iptables", "1", empty, false},
		{"it does", "2", filled, false},
		{"the rules were flushed", "2", empty, true},
		{"at the next apply", "2", empty, true},
		{"Docker was restarted", "3", filled, false},
		{"it was told to leave iptables alone", "4", empty, false},
	} {
		if err := os.WriteFile(dir+"/docker.pid", []byte(step.pid), 0o644); err != nil {
			t.Fatal(err)
		}
		f := firewall{dir: dir, list: func(string, string) (string, error) { return step.rules, nil }}
		if lost := f.hasLostRules(); lost != step.lost {
			t.Errorf("%s: lost = %t", step.name, lost)
		}
	}
}
