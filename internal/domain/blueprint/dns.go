package blueprint

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strconv"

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

// zoneEntries returns the lines of the zone file for z, keyed by "NAME ADDRESS". z may be nil. Publishing or
// withdrawing a placement changes only the entry of its module's name. zoneEntries writes only validated
// labels and parsed addresses, so that text from a node cannot inject a record.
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
		entries[name+suffix] += name + " " + kind + suffix + "\n"
		if !r.Published {
			continue
		}
		// Also list the placement under its module's name. Placements on one node share the address record.
		text := cmp.Or(entries[r.Module+suffix], r.Module+" "+kind+suffix+"\n")
		target := " SRV 0 1 " + strconv.Itoa(r.Port) + " " + name + "\n"
		entries[r.Module+suffix] = text + r.Module + target + "_" + r.Module + "._tcp" + target
	}
	return entries
}

// IsPartlyBack reports whether the zone next differs from old only in publishing placements of modules that
// were already in DNS, and that each have more placements about to return from a restart. No client is then
// waiting for the change, and another change is likely to follow within seconds. Either zone may be nil.
func IsPartlyBack(old, next *api.DNSZone) bool {
	if old == nil || next == nil || len(old.Records) != len(next.Records) {
		return false
	}
	wasServed, isRestarting := map[string]bool{}, map[string]bool{} // by module name
	var grown []string                                              // the modules of the newly published placements
	for i, r := range next.Records {
		was := old.Records[i]
		isSamePlacement := was.Placement == r.Placement && was.Name == r.Name && was.Address == r.Address
		staysAsPublished := r.Published && r.Port == was.Port
		switch {
		case !isSamePlacement, was.Published && !staysAsPublished:
			return false
		case was.Published:
			wasServed[r.Module] = true
		case r.Published:
			grown = append(grown, r.Module)
		case r.Restarting:
			isRestarting[r.Module] = true
		}
	}
	isUrgent := func(module string) bool { return !wasServed[module] || !isRestarting[module] }
	return len(grown) > 0 && !slices.ContainsFunc(grown, isUrgent)
}
