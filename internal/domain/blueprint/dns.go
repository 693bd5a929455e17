package blueprint

import (
	"fmt"
	"net/netip"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
)

// dnsVariable returns a template variable of a module that serves DNS.
func (r *Renderer) dnsVariable(p *api.BlueprintPlacement, name string) (string, bool) {
	d := r.modules[key{p.Module, p.Version}].DNS
	switch {
	case d == nil:
		return "", false
	case name == module.DNSDomainVariable:
		return d.Domain, true
	case p.Paused: // so that its node needs no new declaration for each change
		return formatZone(d, nil), true
	}
	id := "zone " + d.Domain + " " + d.TTL
	if _, cached := r.lists[id]; !cached {
		r.lists[id] = formatZone(d, r.b.DNS)
	}
	return r.lists[id], true
}

// formatZone returns the zone file for z, which may be nil. It writes only checked labels and parsed
// addresses, so that no text from a node can add a record. The serial number is constant because
// the zone is never transferred, and a missing name is cached for one second only.
func formatZone(d *module.DNS, z *api.DNSZone) string {
	t := new(strings.Builder)
	fmt.Fprintf(t, "$ORIGIN %s.\n$TTL %d\n@ SOA localhost. nobody.invalid. 1 3600 600 86400 1\n@ NS localhost.\n", d.Domain, int(d.TTLTime().Seconds()))
	if z == nil {
		return t.String()
	}
	modules := map[string]bool{}
	for i := range z.Records {
		modules[z.Records[i].Module] = true
	}
	written := map[[2]string]bool{} // by module and address
	for i := range z.Records {
		r := &z.Records[i]
		address, err := netip.ParseAddr(r.Address)
		if err != nil || address.Zone() != "" || !module.IsDNSLabel(r.Name) || !module.IsDNSLabel(r.Module) {
			continue
		}
		kind, own := "AAAA", r.Name
		if address = address.Unmap(); address.Is4() {
			kind = "A"
		}
		if modules[own] { // placement 1 of web must not join a module named web-1
			own += "." + r.Module
		}
		fmt.Fprintf(t, "%s %s %s\n", own, kind, address)
		if !r.Published {
			continue
		}
		if pair := [2]string{r.Module, r.Address}; !written[pair] {
			written[pair] = true
			fmt.Fprintf(t, "%s %s %s\n", r.Module, kind, address)
		}
		fmt.Fprintf(t, "%s SRV 0 1 %d %s\n_%[1]s._tcp SRV 0 1 %[2]d %[3]s\n", r.Module, r.Port, own)
	}
	return t.String()
}
