package host

import (
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"os"
	"regexp"
	"slices"

	"muster.internal/api/resource"
	"muster.internal/internal/credential"
)

// startsDocker reports whether applying r can start Docker's daemon. Debian's packages start it too.
func startsDocker(r *resource.Resource) bool {
	if r.Package != nil {
		return r.Package.Name == "docker.io" || r.Package.Name == "docker-ce"
	}
	return r.Ref() == "service:docker.service" && r.KeepsRunning()
}

// checkDockerRange returns an error if the bridge that Docker is about to create would take the traffic for the
// control plane. A revert would not help, because the bridge outlives the daemon. dir is the state directory.
func checkDockerRange(dir string) error {
	if _, err := net.InterfaceByName("docker0"); err == nil {
		return nil // Docker keeps the range that it has
	}
	settings, _ := os.ReadFile("/etc/docker/daemon.json") // without the file, Docker uses its defaults
	if regexp.MustCompile(`"(bip|bridge|default-address-pools)"`).Match(settings) {
		return nil
	}
	c, err := credential.Load(credentialFile(dir))
	if err != nil {
		return nil // the machine has no control plane to lose
	}
	server, err := url.Parse(c.URL)
	if err != nil {
		return err
	}
	// What cannot be looked up cannot be checked, and must not keep Docker from starting.
	remote, _ := net.LookupIP(server.Hostname())
	local, _ := net.InterfaceAddrs()
	return checkBridgeRange(remote, local)
}

// checkBridgeRange returns an error if a remote address is in the range that Docker chooses. That is the first
// from 172.17.0.0/16 upward that overlaps no local network.
func checkBridgeRange(remote []net.IP, local []net.Addr) error {
	for second := byte(17); second <= 31; second++ {
		bridge := netip.PrefixFrom(netip.AddrFrom4([4]byte{172, second}), 16)
		overlaps := func(a net.Addr) bool {
			prefix, _ := netip.ParsePrefix(a.String()) // an invalid prefix overlaps nothing
			return prefix.Overlaps(bridge)
		}
		if slices.ContainsFunc(local, overlaps) {
			continue
		}
		for _, ip := range remote {
			if address, _ := netip.AddrFromSlice(ip.To4()); bridge.Contains(address) {
				return fmt.Errorf("not starting Docker: its bridge would take %s, and cut this node off from the control plane at %s; "+
					"declare /etc/docker/daemon.json before it, with other ranges in bip and default-address-pools", bridge, ip)
			}
		}
		break
	}
	return nil
}
