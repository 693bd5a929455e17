package api

import (
	"context"
	"net/netip"
	"strconv"
)

// DefaultDHCPLease is the DHCP lease time in seconds for an admin network that sets none.
const DefaultDHCPLease = 3600

// BootPolicyService manages the boot policy, and reports how much is in use of the admin networks'
// addresses and of the quotas for unapproved machines.
type BootPolicyService interface {
	// BootPolicy returns the current policy.
	BootPolicy(ctx context.Context) (BootPolicy, error)
	// SetBootPolicy replaces the whole policy. If p.Seq is not 0 and the policy has changed since
	// that position, it returns a CodeConflict problem of TypeStale instead.
	SetBootPolicy(ctx context.Context, p BootPolicy) (BootPolicy, error)
	// BootUsage returns how many addresses of each admin network are in use, and how full the
	// quotas on unapproved boot records and registrations are.
	BootUsage(ctx context.Context) (BootUsage, error)
}

// The operations of BootPolicyService.
var (
	OpBootPolicy = &Operation{
		Route: "GET /v1/boot-policy", Actions: []Action{ActPolicyRead},
		ID: "get-boot-policy", Summary: "Get the boot policy",
	}
	OpSetBootPolicy = &Operation{
		Route: "PUT /v1/boot-policy", Actions: []Action{ActPolicyChange}, DryRun: true,
		ID: "set-boot-policy", Summary: "Replace the boot policy; with seq, only if it has not changed since",
	}
	OpBootUsage = &Operation{
		Route: "GET /v1/boot-usage", Actions: []Action{ActPolicyRead},
		ID: "get-boot-usage", Summary: "Get the address usage of each admin network, and that of the quotas on unapproved records",
	}
)

// BootUsage is the usage of the admin networks' addresses, and of the quotas on unapproved records.
type BootUsage struct {
	Networks []NetworkUsage   `json:"networks"`
	Quotas   []DiscoveryQuota `json:"quotas"`
}

// A BootPolicy holds the fleet-wide settings for booting from the network: which unknown machines
// may enroll, which image they boot, and which addresses they get.
type BootPolicy struct {
	AutoEnroll      bool           `json:"auto_enroll"`
	AnswerOnlyPXE   bool           `json:"answer_only_pxe"`
	Allow           []AllowEntry   `json:"allow"` // the machines that may enroll automatically; empty means all
	EnrollmentImage *ImageRef      `json:"enrollment_pi,omitempty"`
	RescueImage     *ImageRef      `json:"rescue_pi,omitempty"`
	Networks        []AdminNetwork `json:"networks"`
	// NodeConfig holds the settings written to node.config on SmartOS machines, where
	// services evaluate it at boot. Typical keys are datacenter_name, dns_domain and
	// ntp_hosts.
	NodeConfig map[string]string `json:"node_config,omitempty"`
	// Quirks are the site's workarounds for firmware, in the order in which they apply.
	Quirks []FirmwareQuirk `json:"quirks,omitempty"`
	// AdoptDisks determines whether a disk that is newly attached to a node joins the fleet
	// automatically, or only when an operator adopts it.
	AdoptDisks DiskAdoption `json:"adopt_disks,omitempty"`
	// BurnInSeconds is the duration of the burn-in that each new machine gets while it awaits
	// setup, or 0 for no burn-in. If it is not 0, a machine that has not passed a burn-in can be
	// approved only individually, not in a batch.
	BurnInSeconds int `json:"burn_in_seconds,omitempty"`
	// SSHKeys lists OpenSSH public keys that may log in as root on nodes that run one of
	// muster's images, and in rescue mode. Only an admin operator may change the list.
	SSHKeys []string `json:"ssh_keys,omitempty"`
	// Seq is the change feed position of the policy's last change. In a request, a Seq other than 0
	// makes the change fail if the policy has changed since; see ExpectSeq.
	Seq int64 `json:"seq,omitempty"`
}

// A DiskAdoption determines how a disk that appears in a node joins the fleet.
type DiskAdoption string

const (
	AdoptExplicit DiskAdoption = "explicit" // an operator adopts each disk
	AdoptAuto     DiskAdoption = "auto"     // automatically, if the disk is empty, has no warnings, and was never adopted on that node
)

// DiskAdoptions lists every DiskAdoption.
var DiskAdoptions = []DiskAdoption{AdoptExplicit, AdoptAuto}

// DefaultBootPolicy returns the policy of a new installation.
func DefaultBootPolicy() BootPolicy {
	return BootPolicy{AutoEnroll: true, AnswerOnlyPXE: true, Allow: []AllowEntry{}, Networks: []AdminNetwork{}}
}

// An AllowEntry is an entry of BootPolicy.Allow. It selects machines by their service tag or by the
// start of their MAC address. Exactly one field is set.
type AllowEntry struct {
	ServiceTag string `json:"service_tag,omitempty"` // case-insensitive
	MACPrefix  string `json:"mac_prefix,omitempty"`  // canonical octets, e.g. 52:54:00
}

// An AdminNetwork is a network segment on which machines boot. Each NIC gets the lowest
// free address from Start to End.
type AdminNetwork struct {
	Name      string   `json:"name"`
	Prefix    string   `json:"prefix"` // CIDR
	Start     string   `json:"start"`  // first assignable address
	End       string   `json:"end"`    // last assignable address
	Gateway   string   `json:"gateway,omitempty"`
	Resolvers []string `json:"resolvers,omitempty"`
	// A DHCP request belongs to this network if it carries CircuitID, came through a relay whose
	// giaddr is in Prefix or Giaddrs, or arrived on Interface. If Interface, Giaddrs and CircuitID
	// are all empty, a request also belongs to this network if the booter that saw it has an
	// address in Prefix.
	Interface string   `json:"interface,omitempty"`
	Giaddrs   []string `json:"giaddrs,omitempty"`
	CircuitID string   `json:"circuit_id,omitempty"`
	Lease     int      `json:"lease_seconds,omitempty"` // DHCP lease time; 0 means 3600
	// VLAN is the IEEE 802.1Q tag, from 1 to MaxVLAN, with which machines send and receive this
	// network's frames. It is 0 if their switch ports deliver the network untagged.
	VLAN int `json:"vlan,omitempty"`
}

// MaxVLAN is the highest VLAN tag. IEEE 802.1Q reserves 0 and 4095.
const MaxVLAN = 4094

// BootVLANName returns the name of the interface through which a machine uses a boot network that has
// the given tag. On a system without netplan, cloud-init needs a name of the form PARENT.TAG.
func BootVLANName(tag int) string { return "boot0." + strconv.Itoa(tag) }

// A NetworkUsage counts the addresses of one admin network.
type NetworkUsage struct {
	Name  string `json:"name"`
	Total int    `json:"total"` // assignable addresses
	Used  int    `json:"used"`
	Free  int    `json:"free"`
	// Unannounced counts addresses that the boot policy reserved for NICs whose machine
	// has not yet connected to a booter to announce itself. These reservations expire. Their number
	// is limited to UnannouncedCap, so that addresses remain for NICs that operators enroll manually.
	Unannounced    int `json:"unannounced"`
	UnannouncedCap int `json:"unannounced_cap"`
	// Outside counts this network's boot records whose address is no longer in its
	// range.
	Outside int    `json:"outside,omitempty"`
	Note    string `json:"note,omitempty"` // human-readable description of a problem
}

// A DiscoveryQuota limits the boot records or registrations that unapproved machines
// can create.
type DiscoveryQuota struct {
	Name    string `json:"name"`
	Booter  string `json:"booter,omitempty"`
	Used    int    `json:"used"`
	Cap     int    `json:"cap"`
	Expires int    `json:"expires_after_seconds"` // seconds of inactivity after which a record expires
	Note    string `json:"note,omitempty"`        // set while the quota is exhausted
}

// Contains reports whether an IP address is within the network's prefix. An invalid address is not.
func (n AdminNetwork) Contains(address string) bool {
	prefix, _ := netip.ParsePrefix(n.Prefix) // an invalid prefix contains nothing
	at, _ := netip.ParseAddr(address)
	return prefix.Contains(at.Unmap())
}
