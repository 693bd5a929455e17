package module

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"muster.internal/api/resource"
)

// DNS marks a module as a server of the fleet's DNS records.
type DNS struct {
	Domain string `json:"domain"`
	// TTL is a duration such as "5s": how long clients may cache an answer, and so how long a
	// placement keeps running after its DNS records have been removed.
	TTL string `json:"ttl"`
}

// Template variables of a module with DNS.
const (
	DNSDomainVariable = "dns.domain"
	DNSZoneVariable   = resource.SharedZone // a zone file (RFC 1035, section 5)
)

const (
	maxTTL = 5 * time.Minute
	// maxDomain is the maximum length of DNS.Domain. It leaves room to put two labels of 63 bytes in
	// front of the domain without exceeding the 253 bytes of a DNS name.
	maxDomain = 120
)

// TTLTime returns TTL as a duration, or 0 if TTL cannot be parsed.
func (d *DNS) TTLTime() time.Duration {
	ttl, _ := time.ParseDuration(d.TTL) // checked by Validate
	return ttl
}

func (m *Module) checkDNS(report reportFunc) {
	d := m.DNS
	if d == nil {
		return
	}
	isInvalidLabel := func(label string) bool { return !IsDNSLabel(label) }
	if len(d.Domain) > maxDomain || slices.ContainsFunc(strings.Split(d.Domain, "."), isInvalidLabel) {
		report("dns.domain", "invalid domain %q: use at most %d lowercase letters, digits, hyphens and dots, as in fleet.internal", d.Domain, maxDomain)
	}
	if ttl := d.TTLTime(); ttl < time.Second || ttl > maxTTL || ttl%time.Second != 0 {
		report("dns.ttl", "%q must be a whole number of seconds from 1s to 5m", d.TTL)
	}
}

// IsDNSLabel reports whether s is one label of a host name (RFC 1123, section 2.1), in lowercase.
func IsDNSLabel(s string) bool {
	if s == "" || len(s) > 63 {
		return false
	}
	for _, r := range s {
		isLetter := 'a' <= r && r <= 'z'
		isDigit := '0' <= r && r <= '9'
		if !isLetter && !isDigit && r != '-' {
			return false
		}
	}
	return s[0] != '-' && s[len(s)-1] != '-'
}

// ServicePort returns the port that DNS announces for a placement, or 0 if there is none. The
// argument allocated is the port that the placement was assigned from the range m.Ports, and is the
// result unless it is 0. Otherwise the result is the first published container port that is neither
// UDP nor bound to loopback, or else the port of the health check.
func (m *Module) ServicePort(allocated int) int {
	if m.DNS != nil {
		return 0 // a DNS server answers only queries from its own node, so it is not announced
	}
	port := allocated
	for i := range m.Resources {
		if c := m.Resources[i].Container; c != nil {
			for _, p := range c.Ports {
				isLoopback := strings.HasPrefix(p.Address, "127.") || p.Address == "::1"
				if p.Protocol != "udp" && !isLoopback {
					port = cmp.Or(port, p.Host)
				}
			}
		}
	}
	if m.Health != nil {
		port = cmp.Or(port, m.Health.Port)
	}
	return port
}
