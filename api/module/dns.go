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
	// placement keeps running after it has left DNS.
	TTL string `json:"ttl"`
}

// Template variables of a module with DNS.
const (
	DNSDomainVariable = "dns.domain"
	DNSZoneVariable   = resource.SharedZone // a zone file (RFC 1035, section 5)
)

const (
	maxTTL = 5 * time.Minute
	// maxDomain leaves room for two labels in a name of 253 bytes.
	maxDomain = 120
)

// TTLTime returns the TTL of a valid module.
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

// ServicePort returns the port that DNS announces for a placement, or 0 if there is none. allocated
// is the placement's port from Ports, or 0. Without an allocated port, the result is the first
// container port that is neither UDP nor bound to loopback, or else the port of the health check.
func (m *Module) ServicePort(allocated int) int {
	if m.DNS != nil {
		return 0 // a DNS server answers only its own node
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
