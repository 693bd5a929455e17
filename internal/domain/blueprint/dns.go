package blueprint

import (
	"fmt"
	"net/netip"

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
	}
	// The serial number is constant because the zone is never transferred, and a missing name is cached
	// for one second only.
	const header = "$ORIGIN %s.\n$TTL %d\n@ SOA localhost. nobody.invalid. 1 3600 600 86400 1\n@ NS localhost.\n"
	return fmt.Sprintf(header, d.Domain, int(d.TTLTime().Seconds())), true
}

// zoneEntries returns the lines of the zone file for z, which may be nil, by name and address. It writes
// only checked labels and parsed addresses, so that no text from a node can add a record.
func zoneEntries(z *api.DNSZone) map[string]string {
	if z == nil {
		return nil
	}
	modules := map[string]bool{}
	for i := range z.Records {
		modules[z.Records[i].Module] = true
	}
	entries := make(map[string]string, 2*len(z.Records))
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
		at := " " + address.String()
		text := own + " " + kind + at + "\n"
		if r.Published {
			entries[r.Module+at] = r.Module + " " + kind + at + "\n"
			text += fmt.Sprintf("%s SRV 0 1 %d %s\n_%[1]s._tcp SRV 0 1 %[2]d %[3]s\n", r.Module, r.Port, own)
		}
		entries[own+at] += text
	}
	return entries
}
