package shipped

import (
	"strings"
	"testing"

	"muster.internal/internal/testbed/expect"
)

// The fleet's DNS server must not start from the moment that it finds a server on all addresses, until it finds the same
// server on single ones. Each case lists the sockets on port 53 at successive starts, and checks the last start.
func TestDNSLeavesPortToServerOnAllAddresses(t *testing.T) {
	socket := func(address, program string) string {
		return "tcp LISTEN 0 32 " + address + `:53 0.0.0.0:* users:(("` + program + `",pid=71,fd=5))` + "\n"
	}
	const stopped = ""
	everywhere, resolved := socket("0.0.0.0", "dnsmasq"), socket("127.0.0.53%lo", "systemd-resolve")
	for _, c := range []struct {
		name        string
		starts      []string
		wantRefused bool
	}{
		{name: "no other server", starts: []string{stopped}},
		{name: "systemd-resolved", starts: []string{resolved}},
		{name: "all addresses of IPv6 alone", starts: []string{socket("[::]", "dnsmasq")}},
		{name: "all addresses", starts: []string{everywhere}, wantRefused: true},
		{name: "all addresses of both IP versions", starts: []string{socket("*", "dnsmasq")}, wantRefused: true},
		{name: "all addresses of one interface", starts: []string{socket("0.0.0.0%eth0", "dnsmasq")}, wantRefused: true},
		{name: "the server restarts", starts: []string{everywhere, stopped}, wantRefused: true},
		{name: "the server has opened only IPv6", starts: []string{everywhere, socket("[::]", "dnsmasq")}, wantRefused: true},
		{name: "another server listens meanwhile", starts: []string{everywhere, resolved}, wantRefused: true},
		{name: "the server moves to one address", starts: []string{everywhere, stopped, socket("192.0.2.1", "dnsmasq")}},
		{name: "the server restarts after its move", starts: []string{everywhere, socket("192.0.2.1", "dnsmasq"), stopped}},
	} {
		t.Run(c.name, func(t *testing.T) {
			n := newStubbedNode(t, "awk", "cat", "grep", "head", "rm", "sed")
			n.write("ss", "#!/bin/sh\ncat sockets")
			n.write("sync", "#!/bin/sh")
			run := func(command string) string {
				return n.run("dns/port.sh", command, "/var/lib/", "./", "set -eu", `set -eu; trap 'echo "exit status $?"' EXIT`)
			}
			var check string
			for _, sockets := range c.starts {
				n.write("sockets", sockets)
				check = run("check")
			}
			if !c.wantRefused {
				expect.Equal(t, "the output of check", check, "exit status 0\n")
				expect.Equal(t, "the output of warnings", run("warnings"), "exit status 0\n")
				return
			}
			cause, status, _ := strings.Cut(check, "\n")
			expect.Equal(t, "the end of check", status, "exit status 1\n")
			expect.Contains(t, "the output of check", cause, "dnsmasq uses port 53 on all addresses")
			expect.Equal(t, "the output of warnings", run("warnings"), "error PORT_TAKEN "+cause+"\nexit status 0\n")
		})
	}
}
