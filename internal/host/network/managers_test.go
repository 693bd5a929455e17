package network

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/expect"
)

// twoUplinks has a NIC whose lease has an MTU of 1400, and one with a static address.
const twoUplinks = `
ethernets:
  uplink: {dhcp4: true}
  backup:
    macaddress: "02:00:00:00:00:99"
    addresses: [198.51.100.10/24, 198.51.100.11/24, "fd00:1::10/64"]
    routes:
    - {to: default, via: 198.51.100.1, metric: 200}
    - {to: default, via: 198.51.100.1, from: 198.51.100.11, table: 7, mtu: 1300}
    - {to: 10.5.0.1, scope: link}
    - {to: 10.6.0.0/16, scope: host}
    - {to: default, via: "fd00:1::1", from: "fd00:1::10", table: 7}
    routing-policy:
    - {from: 198.51.100.10, table: 7}
    - {to: 10.7.0.0/16, mark: 18, type-of-service: 16, table: 7, priority: 100}
    - {from: "fd00:1::/64", table: 7, priority: 100}
`

// privateMachine holds the namespaces that startManager needs.
const privateMachine = syscall.CLONE_NEWNS | syscall.CLONE_NEWNET | syscall.CLONE_NEWPID | syscall.CLONE_NEWUTS

// The same networks have the same effect with the real systemd-networkd and the real NetworkManager.
func TestManagersForReal(t *testing.T) {
	testbed.Part(t, "drivers")
	hosttest.RequirePrograms(t, "ip", "nsenter", "dnsmasq", "dbus-daemon", "/lib/systemd/systemd-networkd")
	u := findUnpacked(t)
	for _, m := range managers {
		t.Run(strings.TrimSuffix(m.unit, ".service"), func(t *testing.T) {
			t.Parallel()
			if hosttest.InNamespaces(t, privateMachine, func() { hosttest.MakeMountsPrivate(t) }, func() {}) {
				changeNetworks(t, startManager(t, u, m), m)
			}
		})
	}
}

// A change restarts systemd-networkd, which also configures interfaces that muster does not declare.
func TestUndeclaredInterfaceForReal(t *testing.T) {
	testbed.Part(t, "drivers")
	hosttest.RequirePrograms(t, "ip", "nsenter", "dnsmasq", "dbus-daemon", "/lib/systemd/systemd-networkd")
	if !hosttest.InNamespaces(t, privateMachine, func() { hosttest.MakeMountsPrivate(t) }, func() {}) {
		return
	}
	h := startManager(t, findUnpacked(t), &networkd)
	hosttest.Sh(t, `mkdir -p /run/systemd/network
		printf '%s\n' '[Match]' Name=uplink '[Network]' Address=192.0.2.9/24 LinkLocalAddressing=no \
			>/run/systemd/network/10-cloud-init.network`)
	_, err := h.Run("systemctl", "restart", networkd.unit)
	expect.NoError(t, "starting systemd-networkd", err)
	const awaitUplink = `timeout 60 sh -c 'until grep -qs ADMIN_STATE=configured /run/systemd/netif/links/$(cat /sys/class/net/uplink/ifindex)
		do sleep 0.1; done'`
	hosttest.Sh(t, awaitUplink)
	hosttest.Sh(t, `ip address add 192.0.2.50/32 dev uplink; ip route add 10.78.0.0/16 via 192.0.2.1 proto bird
		ip rule add priority 50 from 10.77.0.0/16 table 66`)

	file, err := resource.ParseNetwork("test", []byte("ethernets: {backup: {addresses: [198.51.100.10/24]}}"))
	expect.NoError(t, "ParseNetwork", err)
	for _, change := range []func() error{func() error { return h.PutOrAsk(file.Network) }, h.Remove} {
		expect.NoError(t, "the change", change())
		hosttest.Sh(t, awaitUplink)
		expectOutput(t, "ip address show uplink", "192.0.2.50/32")
		expectOutput(t, "ip route show 10.78.0.0/16", "dev uplink")
		expectOutput(t, "ip rule", "lookup 66")
	}
}

// expectOutput runs a shell command, and checks its output against a regular expression.
func expectOutput(t *testing.T, command, pattern string) {
	t.Helper()
	out := hosttest.Run(t, exec.Command("sh", "-c", command))
	if !regexp.MustCompile(pattern).MatchString(out) {
		t.Errorf("%s: want output that matches %q, got:\n%s", command, pattern, out)
	}
}

func describeMachine(t *testing.T) string {
	return hosttest.Run(t, exec.Command("sh", "-c", "ip address; ip route show table all; ip rule; tail -n 60 /run/log"))
}

func changeNetworks(t *testing.T, h *Host, m *manager) {
	network := func(changes ...string) *resource.Network {
		file, err := resource.ParseNetwork("test", []byte(strings.NewReplacer(changes...).Replace(twoUplinks)))
		if err != nil {
			t.Fatal(err)
		}
		return file.Network
	}
	put := func(n *resource.Network) {
		t.Helper()
		if err := h.Put(n); err != nil {
			t.Fatalf("Put: %v\n%s", err, describeMachine(t))
		}
		is, err := h.Read()
		expect.NoError(t, "Read", err)
		if !is.Satisfies(n.State()) {
			t.Fatalf("Put left the differences %v, want none:\n%s", resource.Differences(is, n.State()), describeMachine(t))
		}
	}
	const (
		ownRules = "{ ip rule; ip -6 rule; } | grep 'lookup [78]' | wc -l"
		// A lease's route follows its address.
		leaseRoute = "timeout 60 sh -c 'until ip route show default dev uplink | grep .; do sleep 0.1; done'"
	)
	if m == &networkd { // as on a machine that has booted from the network
		hosttest.Sh(t, `mkdir -p /run/systemd/network
			printf '%s\n' '[Match]' Name=uplink '[Network]' DHCP=ipv4 KeepConfiguration=dhcp \
			'[DHCPv4]' ClientIdentifier=mac \
				>/run/systemd/network/zz-boot.network`)
		h.Run("systemctl", "restart", m.unit)
		expectOutput(t, leaseRoute, "metric 1024")
	}

	// Every setting of twoUplinks takes effect.
	put(network())
	expectOutput(t, leaseRoute, "^[^\n]*metric 100 *\n$")
	expectOutput(t, "ip link show uplink", "mtu 1400")
	expectOutput(t, "ip route get 203.0.113.1", "dev uplink")
	expectOutput(t, "ip route get 203.0.113.1 from 198.51.100.10", "dev backup table 7")
	expectOutput(t, "ip route get 10.7.0.1 mark 18 tos 0x10", "(?s)table 7 src 198.51.100.11.*mtu 1300")
	expectOutput(t, "ip route show 10.5.0.1", "scope link")
	expectOutput(t, "ip route show 10.6.0.0/16", "scope host")
	expectOutput(t, "ip link show backup", "ether 02:00:00:00:00:99")
	expectOutput(t, "cat /run/leases", " 01:02:00:00:00:00:01\n")
	expectOutput(t, ownRules, "^3\n")

	// A deleted rule is noticed and restored.
	hosttest.Sh(t, "ip rule delete priority 100")
	if is, _ := h.Read(); is.Satisfies(network().State()) {
		t.Errorf("after a rule was deleted, Read returned %v, want a state that differs from the declared one", is)
	}
	put(network())
	expectOutput(t, ownRules, "^3\n")

	// What other programs have added survives a change of another interface, and with systemd-networkd one of its own.
	hosttest.Sh(t, `ip address add 198.51.100.50/32 dev backup; ip route add 10.78.0.0/16 via 198.51.100.1
		ip rule add priority 50 from 10.77.0.0/16 table 66`)
	expectForeign := func() {
		t.Helper()
		expectOutput(t, "ip address show backup", "198.51.100.50/32")
		expectOutput(t, "ip route show 10.78.0.0/16", "dev backup")
		expectOutput(t, "ip rule", "lookup 66")
	}
	put(network("dhcp4: true", "dhcp4: true, dhcp4-overrides: {route-metric: 150}"))
	expectOutput(t, leaseRoute, "metric 150")
	expectOutput(t, ownRules, "^3\n")
	expectForeign()

	// NetworkManager would lose them in a change of backup itself, so that is refused.
	err := h.PutOrAsk(network("metric: 200}", "metric: 210}", "fd00:1::10/64\"", "fd00:1::10/64\", 203.0.114.7/24"))
	if m == &networkManager {
		if !strings.Contains(fmt.Sprint(err), "the address 198.51.100.50/32 on backup, the route 10.78.0.0/16") {
			t.Errorf("a change that loses a foreign address: got %v, want a refusal that names it", err)
		}
	} else if err != nil {
		t.Errorf("a change that keeps a foreign address: %v", err)
	} else {
		expectOutput(t, "ip route show default dev backup", "^[^\n]*metric 210 *\n$")
	}
	expectForeign()

	// Changed and removed settings take effect.
	put(network("dhcp4: true", "dhcp4: true, dhcp4-overrides: {route-metric: 300, hostname: web1}",
		`macaddress: "02:00:00:00:00:99"`, "", "from: 198.51.100.11, ", "",
		"10, table: 7}\n    - {to: 10.7", "10, table: 8}\n    - {to: 10.7"))
	expectOutput(t, leaseRoute, "metric 300")
	expectOutput(t, "ip route get 203.0.113.1", "dev backup")
	expectOutput(t, "cat /run/leases", " web1 ")
	expectOutput(t, "ip route get 10.7.0.1 mark 18 tos 0x10", "table 7 src 198.51.100.10")
	expectOutput(t, "ip rule", "198.51.100.10 lookup 8")
	expectOutput(t, "ip link show backup", "ether 02:00:00:00:00:02")
	expectOutput(t, ownRules, "^3\n")

	// A static route replaces that of the lease.
	put(network("dhcp4: true",
		"dhcp4: true, dhcp4-overrides: {use-routes: false}, routes: [{to: default, via: 192.0.2.2}]"))
	expectOutput(t, "ip route show default dev uplink", `^default via 192.0.2.2 proto static.*\n$`)

	// Without the lease, its MTU ends too.
	static := network("dhcp4: true", "addresses: [192.0.2.99/24]")
	put(static)
	expectOutput(t, "ip link show uplink", "mtu 1500")

	// Only systemd-networkd can add an address to lo.
	anycast := network("uplink: {dhcp4: true}",
		"lo: {addresses: [192.0.2.53/32]}\n  uplink: {dhcp4: true, dhcp4-overrides: {use-mtu: no}}")
	if m == &networkd {
		put(anycast)
		expectOutput(t, "ip address show lo", "(?s)127.0.0.1/8.*192.0.2.53/32")
		expectOutput(t, "ip link show uplink", "mtu 1500")
	} else {
		expect.Error(t, "Put with an address on lo", h.Put(anycast), "ethernets.lo")
	}

	// Removing the network removes its rules and addresses.
	if err := h.Remove(); err != nil {
		t.Fatal(err)
	}
	// NetworkManager takes a profile down in the background.
	hosttest.Sh(t, `timeout 60 sh -c 'while ip address show backup | grep -q 198.51; do sleep 0.1; done
		while { ip rule; ip -6 rule; } | grep -q "lookup 7"; do sleep 0.1; done'`)
	expectOutput(t, ownRules, "^0\n")
	expectOutput(t, "ip -4 -o address show lo", `^[^\n]*127.0.0.1/8[^\n]*\n$`)
	expectOutput(t, "ip link show backup", "ether 02:00:00:00:00:02")
}

// startManager turns the test's namespaces into a machine with two NICs, a DHCP server and a manager.
// The test is their first process, so the others end with it.
func startManager(t *testing.T, u unpacked, m *manager) *Host {
	hosttest.Mount(t, "proc", "/proc", 0)
	hosttest.Mount(t, "sysfs", "/sys", unix.MS_RDONLY) // the managers then do not wait for udev
	hosttest.Mount(t, "tmpfs", "/run", 0)
	hosttest.Mount(t, "tmpfs", "/var/lib", 0)
	hosttest.Sh(t, `
		mkdir -p /run/upper /run/work /run/dbus /run/systemd
		mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc
		rm -rf /etc/NetworkManager /etc/systemd/network
		mkdir -p /etc/NetworkManager
		printf '[main]\nno-auto-default=*\nrc-manager=unmanaged\nauth-polkit=false\n' \
			>/etc/NetworkManager/NetworkManager.conf
		echo '<busconfig><listen>unix:path=/run/dbus/system_bus_socket</listen>
			<policy context="default"><allow user="*"/>
			<allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/>
			</policy></busconfig>' >/run/bus.conf
		dbus-daemon --config-file /run/bus.conf --fork
		ip link set lo up
		ip netns add site
		ip link add uplink address 02:00:00:00:00:01 type veth peer name uplink netns site
		ip link add backup address 02:00:00:00:00:02 type veth peer name backup netns site
		site="nsenter --net=/run/netns/site"
		$site ip link set uplink up
		$site ip link set backup up
		$site ip address add 192.0.2.1/24 dev uplink
		$site dnsmasq -C /dev/null -p 0 --no-ping -K -l /run/leases -F 192.0.2.10,192.0.2.20 -O option:mtu,1400`)
	if m == &networkd {
		// Without udev, systemd-networkd 252 configures an interface before it has read its addresses, and so
		// removes none. A writable /sys and these records make it behave as on a real machine.
		hosttest.Sh(t, `mount -o remount,rw /sys; mkdir -p /run/udev/data
			for index in $(cat /sys/class/net/*/ifindex); do echo I:1 >/run/udev/data/n$index; done`)
	}
	log, err := os.Create("/run/log")
	if err != nil {
		t.Fatal(err)
	}
	var daemon *exec.Cmd
	start := func(c *exec.Cmd) error {
		daemon, c.Stdout, c.Stderr = c, log, log
		return c.Start()
	}
	h := &Host{Settle: 75 * time.Second} // as in the agent
	h.Run = func(command ...string) (string, error) {
		c := exec.Command(command[0], command[1:]...)
		switch {
		case command[0] == "nmcli":
			c = u.command("/usr/bin/nmcli", command[1:]...)
		case command[1] == "is-active" && command[3] != m.unit:
			return "", errors.New("inactive")
		case command[1] == "is-active":
			return "", nil
		case command[1] == "restart":
			if daemon != nil {
				daemon.Process.Signal(syscall.SIGUSR2) // the unit's RestartKillSignal, which keeps the leases
				daemon.Wait()
				os.RemoveAll("/run/systemd/netif/links") // so that a test which waits for an interface sees the new process
			}
			return "", start(exec.Command("/lib/systemd/systemd-networkd"))
		}
		out, err := c.CombinedOutput()
		fmt.Fprintf(log, "%q: %v %s\n", command, err, out)
		return string(out), err
	}
	if m == &networkManager {
		if err := start(u.command("/usr/sbin/NetworkManager", "--debug")); err != nil {
			t.Fatal(err)
		}
		testbed.WaitForSuccess(t, "NetworkManager to manage the NICs", func() error {
			if out, _ := h.Run("nmcli", "-t", "device"); strings.Count(out, ":disconnected") != 2 {
				return fmt.Errorf("its devices are: %s", out)
			}
			return nil
		})
	}
	return h
}
