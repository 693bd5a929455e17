package blueprint

import (
	"fmt"
	"net/netip"

	"muster.internal/api"
	"muster.internal/api/module"
)

// dnsVariable returns the value of a DNS template variable for placement p. That is the domain if name
// is module.DNSDomainVariable, and otherwise the header of the zone file. It returns false if p's
// module does not serve DNS.
func (r *Renderer) dnsVariable(p *api.BlueprintPlacement, name string) (string, bool) {
	d := r.modules[key{p.Module, p.Version}].DNS
	switch {
	case d == nil:
		return "", false
	case name == module.DNSDomainVariable:
		return d.Domain, true
	}
	// The SOA's serial number is constant because the zone is never transferred. Its last field lets
	// resolvers cache a missing name for one second only.
	const header = "$ORIGIN %s.\n$TTL %d\n@ SOA localhost. nobody.invalid. 1 3600 600 86400 1\n@ NS localhost.\n"
	return fmt.Sprintf(header, d.Domain, int(d.TTLTime().Seconds())), true
}

// zoneEntries returns the lines of the zone file for z, keyed by "NAME ADDRESS". z may be nil. It
// writes only validated labels and parsed addresses, so that text from a node cannot inject a
// record.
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
		if err != nil {
			continue
		}
		if address.Zone() != "" || !module.IsDNSLabel(r.Name) || !module.IsDNSLabel(r.Module) {
			continue
		}
		address = address.Unmap()
		kind := "AAAA"
		if address.Is4() {
			kind = "A"
		}
		name := r.Name
		if modules[name] { // placement web-1 must not add its address to the name of a module called web-1
			name += "." + r.Module
		}
		suffix := " " + address.String()
		text := name + " " + kind + suffix + "\n"
		if r.Published { // also list the placement under its module's name, with address and SRV records
			entries[r.Module+suffix] = r.Module + " " + kind + suffix + "\n"
			text += fmt.Sprintf("%s SRV 0 1 %d %s\n_%[1]s._tcp SRV 0 1 %[2]d %[3]s\n", r.Module, r.Port, name)
		}
		entries[name+suffix] += text
	}
	return entries
}
