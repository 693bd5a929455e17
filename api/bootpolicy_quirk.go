package api

// MaxQuirks is the maximum number of firmware quirks in the boot policy.
const MaxQuirks = 48

// A FirmwareQuirk works around a firmware bug by changing how booters treat the DHCP clients that
// it matches. It never lets a machine boot that the boot policy or the machine's boot record would
// refuse. Quirks apply in order, after the built-in ones, and a later effect overrides an earlier one.
type FirmwareQuirk struct {
	// Name identifies the quirk in boot explanations. A quirk with the name of a
	// built-in one replaces it.
	Name        string      `json:"name"`
	Description string      `json:"description,omitempty"`
	Match       QuirkMatch  `json:"match,omitzero"`
	Effect      QuirkEffect `json:"effect,omitzero"`
}

// A QuirkMatch selects clients. Every field that is set must match, so an empty
// QuirkMatch selects all clients. In patterns, * matches any bytes.
type QuirkMatch struct {
	MACPrefixes   []string      `json:"mac_prefixes,omitempty"`  // any of these, such as 52:54:00
	Architectures []int         `json:"architectures,omitempty"` // any of these codes of DHCP option 93; -1 means missing or unknown
	Clients       []BootClient  `json:"clients,omitempty"`       // any of these
	VendorClass   string        `json:"vendor_class,omitempty"`  // pattern for option 60
	UserClass     string        `json:"user_class,omitempty"`    // pattern for option 77 or one of its entries
	Options       []QuirkOption `json:"options,omitempty"`       // the client must send all of these; each Value is a pattern
}

// A QuirkEffect lists the changes that a quirk makes.
type QuirkEffect struct {
	TreatAs           BootClient    `json:"treat_as,omitempty"`
	TreatAsArch       *int          `json:"treat_as_arch,omitempty"`
	Loader            string        `json:"loader,omitempty"` // a file in the booter's iPXE directory
	DropOptions       []int         `json:"drop_options,omitempty"`
	SetOptions        []QuirkOption `json:"set_options,omitempty"`
	Broadcast         bool          `json:"broadcast,omitempty"` // reply as if the client had set the broadcast flag
	TFTPMaxBlkSize    int           `json:"tftp_max_blksize,omitempty"`
	TFTPMaxWindowSize int           `json:"tftp_max_windowsize,omitempty"`
}

// A QuirkOption is a DHCP option. Value is text, or "hex:" followed by hexadecimal digits.
type QuirkOption struct {
	Code  int    `json:"code"`
	Value string `json:"value"`
}

// A BootClient is a kind of DHCP client.
type BootClient string

const (
	ClientPXE         BootClient = "pxe"          // firmware that loads over TFTP
	ClientHTTP        BootClient = "http"         // UEFI HTTP boot
	ClientUBoot       BootClient = "u_boot"       // U-Boot without PXE
	ClientIPXE        BootClient = "ipxe"         // an iPXE that can boot an image
	ClientLimitedIPXE BootClient = "limited_ipxe" // an iPXE that lacks HTTP or the image format
	ClientOther       BootClient = "other"        // not a boot client
)

// BootClients lists every kind of client.
var BootClients = []BootClient{ClientPXE, ClientHTTP, ClientUBoot, ClientIPXE, ClientLimitedIPXE, ClientOther}
