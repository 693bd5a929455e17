package network

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
)

// systemd-networkd passes name servers only to systemd-resolved, which muster's image lacks. Where
// resolv.conf is a plain file, the agent therefore writes the declared servers at the top of that file, and
// comments out the other servers. Other programs may add lines to the file, as muster's dns module does.
const (
	resolvConf   = "/etc/resolv.conf"
	resolversEnd = "# muster-host wrote the lines above from the node's network resource.\n"
	disabled     = "# muster-network: "
)

// resolverLines returns the nameserver and search lines that resolv.conf needs for the network
// configuration in r. There are none unless systemd-networkd manages the network.
func resolverLines(r *record) (lines []string) {
	var search []string
	for _, l := range r.Network.Links() {
		if ns := l.Nameservers; ns != nil && r.manager() == &networkd {
			for _, a := range ns.Addresses {
				if line := "nameserver " + a + "\n"; !slices.Contains(lines, line) {
					lines = append(lines, line)
				}
			}
			for _, domain := range ns.Search {
				if !strings.HasPrefix(domain, "~") { // only systemd-resolved routes queries by domain
					search = append(search, domain)
				}
			}
		}
	}
	if len(search) > 0 {
		lines = append(lines, "search "+strings.Join(search, " ")+"\n")
	}
	return lines
}

// readResolvConf returns the agent's part of resolv.conf and the rest of the file. The result managed is
// true if resolv.conf is a symbolic link to a file that another program, such as systemd-resolved, maintains.
func (h *Host) readResolvConf() (own, rest string, managed bool, err error) {
	if _, err := os.Readlink(h.Root + resolvConf); err == nil {
		return "", "", true, nil
	}
	text, err := os.ReadFile(h.Root + resolvConf)
	if errors.Is(err, fs.ErrNotExist) {
		err = nil
	}
	if own, rest, found := strings.Cut(string(text), resolversEnd); found {
		return own, rest, false, nil
	}
	return "", string(text), false, err
}

// hasResolvers reports whether resolv.conf has the lines that r needs, or is maintained by another program.
func (h *Host) hasResolvers(r *record) bool {
	own, _, managed, _ := h.readResolvConf() // an unreadable file counts as empty
	isMissing := func(line string) bool { return !strings.Contains(own, line) }
	return managed || !slices.ContainsFunc(resolverLines(r), isMissing)
}

// setResolvers makes the machine use the name servers of r. If r has none, it restores the original servers.
func (h *Host) setResolvers(r *record) error {
	text := strings.Join(resolverLines(r), "")
	own, rest, managed, err := h.readResolvConf()
	switch {
	case text == "" && own == "":
		return nil
	case err != nil:
		return err
	case managed:
		if err := h.do("systemctl", "is-active", "--quiet", "systemd-resolved.service"); err != nil {
			return fmt.Errorf("cannot set the name servers: %s is a link, but systemd-resolved is not running; "+
				"enable it, or make the link a plain file", resolvConf)
		}
		return nil // systemd-networkd passes the servers to systemd-resolved
	}

	// Append the rest of the file, and comment out exactly the lines that the agent's lines replace.
	setsServers := strings.HasPrefix(text, "nameserver ")
	if text != "" {
		text += resolversEnd
	}
	setsSearch := strings.Contains("\n"+text, "\nsearch ")
	for line := range strings.Lines(rest) {
		line = strings.TrimPrefix(line, disabled)
		replacesServer := setsServers && strings.HasPrefix(line, "nameserver")
		replacesSearch := setsSearch && (strings.HasPrefix(line, "search") || strings.HasPrefix(line, "domain"))
		if replacesServer || replacesSearch {
			line = disabled + line
		}
		text += line
	}
	if text == "" {
		// The machine had no resolv.conf before. Delete the file instead of leaving it empty, because
		// muster's boot image writes its own resolv.conf only if there is none.
		return os.Remove(h.Root + resolvConf)
	}
	return h.write(resolvConf, text, 0o644)
}
