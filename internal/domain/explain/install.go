package explain

import (
	"cmp"
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/domain/display"
)

// A CloudInitSetting is one thing that cloud-init is told, for display.
type CloudInitSetting struct{ Name, Value string }

// CloudInitSettings describes the interfaces, SSH keys and user data of an installation.
func CloudInitSettings(in *api.ImageInstall) (all []CloudInitSetting) {
	if file, err := resource.ParseNetwork("the plan", []byte(in.NetworkConfig)); err == nil {
		n := file.Network
		for _, l := range n.Links() {
			all = append(all, CloudInitSetting{"interface", describeInterface(n, l)})
		}
	}
	for _, key := range in.SSHKeys {
		fingerprint, comment := api.DescribeSSHKey(key)
		all = append(all, CloudInitSetting{"ssh key", strings.TrimSpace(fingerprint + " " + comment)})
	}
	if in.UserDataSize > 0 {
		all = append(all, CloudInitSetting{"user data", api.Count(in.UserDataSize, "byte")})
	}
	return all
}

func describeInterface(n *resource.Network, l resource.Link) string {
	parts, kind := []string{l.ID}, l.Type
	switch l.Type {
	case resource.LinkBond:
		kind = n.Bonds[l.ID].Parameters.EffectiveMode() + " bond"
	case resource.LinkVLAN:
		kind = fmt.Sprint("VLAN ", n.VLANs[l.ID].ID)
	}
	if match := n.Ethernets[l.ID].Match; match != nil {
		parts[0] += " (" + cmp.Or(match.MACAddress, match.Name, match.Driver) + ")"
	}
	if len(l.Lower) > 0 {
		parts = append(parts, kind+" on "+strings.Join(l.Lower, " and "))
	}
	if l.MTU != 0 {
		parts = append(parts, fmt.Sprint("MTU ", l.MTU))
	}
	parts = append(parts, l.Addresses...)
	if l.DHCP4 || l.DHCP6 {
		parts = append(parts, "DHCP")
	}
	for _, r := range l.AllRoutes() {
		parts = append(parts, r.String())
	}
	for _, r := range l.RoutingPolicy {
		parts = append(parts, "rule "+r.String())
	}
	return strings.Join(parts, ", ")
}

const diskBootAdvice = "Check its screen. Its system disk must follow the network in its boot order, and the image needs cloud-init and drivers for this hardware."

// checkSentToDisk diagnoses a machine with a cloud image whose last request was for its boot
// script, and reports whether it did. No download follows that script.
func (c *diagnosis) checkSentToDisk() bool {
	s := c.last
	if c.Machine == nil || c.Machine.Install() == nil || !s.Serve || s.Stage != boot.Script.String() || s.Mode != boot.Node.String() {
		return false
	}
	verdict := api.BootUnderway
	if c.age > RestartTimeout {
		verdict = api.BootStuck
		c.advise(diskBootAdvice, "")
	}
	c.setVerdict(verdict, "sent_to_disk", fmt.Sprintf("%s was sent to its disk %s ago, and its agent has not reported since.", c.machineName(), display.Duration(c.age)))
	return true
}
