package api

import "context"

// BootPolicyService manages the boot policy and reports the use of its limited resources.
type BootPolicyService interface {
	// BootPolicy returns the current policy.
	BootPolicy(ctx context.Context) (BootPolicy, error)
	// SetBootPolicy replaces the whole policy.
	SetBootPolicy(ctx context.Context, p BootPolicy) (BootPolicy, error)
	// NetworkUsage returns the address usage of each admin network.
	NetworkUsage(ctx context.Context) ([]NetworkUsage, error)
	// DiscoveryQuotas returns the quotas on unapproved records and their usage.
	DiscoveryQuotas(ctx context.Context) ([]DiscoveryQuota, error)
}

// A BootPolicy is the site's answer to a machine it has never seen.
type BootPolicy struct {
	AutoEnroll      bool           `json:"auto_enroll"`
	AnswerOnlyPXE   bool           `json:"answer_only_pxe"`
	Allow           []AllowEntry   `json:"allow"` // empty admits all
	EnrollmentImage *ImageRef      `json:"enrollment_pi,omitempty"`
	RescueImage     *ImageRef      `json:"rescue_pi,omitempty"`
	Networks        []AdminNetwork `json:"networks"`
	// NodeConfig is written to the node.config of SmartOS machines, which their
	// services evaluate at boot: datacenter_name, dns_domain, ntp_hosts, ….
	NodeConfig map[string]string `json:"node_config,omitempty"`
	// AdoptDisks says what becomes of a disk that turns up in a node.
	AdoptDisks DiskAdoption `json:"adopt_disks,omitempty"`
	Seq        int64        `json:"seq,omitempty"`
}

// A DiskAdoption says who takes a disk into the fleet that turns up in a node.
type DiskAdoption string

const (
	AdoptExplicit DiskAdoption = "explicit" // an operator, each
	AdoptAuto     DiskAdoption = "auto"     // nobody need, if it is empty and never was adopted there
)

// DiskAdoptions lists them all.
var DiskAdoptions = []DiskAdoption{AdoptExplicit, AdoptAuto}

// DefaultBootPolicy is the policy of a new installation.
func DefaultBootPolicy() BootPolicy {
	return BootPolicy{AutoEnroll: true, AnswerOnlyPXE: true, Allow: []AllowEntry{}, Networks: []AdminNetwork{}}
}

// An AllowEntry has exactly one of its fields set.
type AllowEntry struct {
	ServiceTag string `json:"service_tag,omitempty"` // compared without case
	MACPrefix  string `json:"mac_prefix,omitempty"`  // canonical octets, e.g. 52:54:00
}

// An AdminNetwork is one segment on which machines boot. The lowest free
// address between Start and End is reserved for each.
type AdminNetwork struct {
	Name      string   `json:"name"`
	Prefix    string   `json:"prefix"`            // CIDR
	Start     string   `json:"start"`             // first address to give out
	End       string   `json:"end"`               // last one
	Gateway   string   `json:"gateway,omitempty"` //
	Resolvers []string `json:"resolvers,omitempty"`
	// A request belongs here when it came in on Interface, or through a relay
	// whose giaddr lies in Prefix or is listed in Giaddrs, or with CircuitID.
	Interface string   `json:"interface,omitempty"`
	Giaddrs   []string `json:"giaddrs,omitempty"`
	CircuitID string   `json:"circuit_id,omitempty"`
	Lease     int      `json:"lease_seconds,omitempty"` // 0: 3600
}

// A NetworkUsage counts the addresses of one admin network.
type NetworkUsage struct {
	Name  string `json:"name"`
	Total int    `json:"total"` // that may be given out
	Used  int    `json:"used"`
	Free  int    `json:"free"`
	// Unannounced are reservations made by policy for cards behind which no
	// machine has said who it is. They are at most UnannouncedCap, so that
	// operators can still enroll a card by hand, and expire.
	Unannounced    int `json:"unannounced"`
	UnannouncedCap int `json:"unannounced_cap"`
	// Outside are records of this network whose address is not in its range any
	// more.
	Outside int    `json:"outside,omitempty"`
	Note    string `json:"note,omitempty"` // what is wrong, for people
}

// A DiscoveryQuota is a bound on what machines that nobody approved may leave
// behind.
type DiscoveryQuota struct {
	Name    string `json:"name"`
	Booter  string `json:"booter,omitempty"`
	Used    int    `json:"used"`
	Cap     int    `json:"cap"`
	Expires int    `json:"expires_after_seconds"` // without a sign of life
	Note    string `json:"note,omitempty"`        // set while the cap bites
}
