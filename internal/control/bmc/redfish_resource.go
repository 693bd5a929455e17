package bmc

import (
	"encoding/json"
	"errors"
	"math"
	"path"
	"strconv"
	"strings"
)

type link struct {
	Path string `json:"@odata.id"`
}

// A resource holds all properties that muster reads from Redfish resources, and from the objects embedded
// in them, such as a fan. Each type of resource fills only some of the fields.
type resource struct {
	link
	ETag                                         string `json:"@odata.etag"`
	ID, MemberID, Name, Description              string
	UUID, SerialNumber, SKU, Manufacturer, Model string
	Status                                       status
	Links                                        struct {
		Chassis, ManagedBy, ComputerSystems []link
		Sessions                            link
	}

	// The properties of a collection.
	Members []resource
	Next    string `json:"Members@odata.nextLink"`

	// The properties of a ComputerSystem, of its pending settings, or of the ActionInfo of its reset action.
	PowerState              string
	LocationIndicatorActive *bool
	IndicatorLED            string
	Boot                    struct {
		Target       json.RawMessage `json:"BootSourceOverrideTarget"`
		Enabled      string          `json:"BootSourceOverrideEnabled"`
		Mode         string          `json:"BootSourceOverrideMode"`
		Allowed      []string        `json:"BootSourceOverrideTarget@Redfish.AllowableValues"`
		AllowedModes []string        `json:"BootSourceOverrideMode@Redfish.AllowableValues"`
	}
	Actions struct {
		Reset struct {
			Target     string
			Allowed    []string `json:"ResetType@Redfish.AllowableValues"`
			ActionInfo string   `json:"@Redfish.ActionInfo"`
		} `json:"#ComputerSystem.Reset"`
	}
	Settings   struct{ SettingsObject link } `json:"@Redfish.Settings"`
	Parameters []struct {
		Name            string
		AllowableValues []string
	}

	// The properties of the service root, a ComputerSystem or a Manager (the BMC itself), and of the
	// resources that these link to.
	UpdateService, FirmwareInventory, NetworkProtocol  link
	Chassis, LogServices, Bios, Storage, SimpleStorage link
	ProtocolFeaturesSupported                          struct{ ExpandQuery struct{ NoLinks bool } }
	BiosVersion, FirmwareVersion, Version              string
	ManagerType, DateTime                              string
	Attributes                                         map[string]json.RawMessage
	IPMI                                               struct{ Port uint16 }

	// The properties of a sensor.
	Reading, ReadingCelsius, ReadingVolts *number
	ReadingType, ReadingUnits             string
	Thresholds                            struct{ UpperCritical, LowerCritical struct{ Reading *number } }
	UpperThresholdCritical                *number
	LowerThresholdCritical                *number
	FanName                               string

	// The properties of a chassis and its subsystems. Fans and PowerSupplies are lists in older resources,
	// and links in newer ones.
	Thermal, Power, Sensors, ThermalSubsystem, PowerSubsystem link
	LeakDetection, LeakDetectors                              link
	Temperatures, Voltages, Redundancy                        []resource
	Fans, PowerSupplies                                       itemsOrLink

	// The properties of a storage subsystem or a drive.
	Drives           []link
	Devices          []resource
	FailurePredicted *bool
	PhysicalLocation struct{ PartLocation struct{ ServiceLabel string } }

	// The properties of a log.
	Entries            link
	Overflow           bool
	OverWritePolicy    string
	MaxNumberOfRecords int
}

func (r *resource) asSystem() system {
	return system{baseName(r.Path), Identity{cleanText(r.UUID), cleanText(r.SerialNumber)}, r.SKU}
}

// A number is a sensor's reading or threshold. Some BMCs send it as a string. Text such as "N/A" becomes
// NaN, which crosses no threshold.
type number float64

func (n *number) UnmarshalJSON(data []byte) error {
	value, err := strconv.ParseFloat(strings.Trim(string(data), `"`), 64)
	if err != nil {
		value = math.NaN()
	}
	*n = number(value)
	return nil
}

func (n *number) isKnown() bool { return n != nil && !math.IsNaN(float64(*n)) }

type status struct {
	State, Health, HealthRollup string
	Conditions                  []struct{ Message string }
}

// An itemsOrLink is a property that holds either an array of objects, or a link to a collection.
type itemsOrLink struct {
	link
	items []resource
}

func (p *itemsOrLink) UnmarshalJSON(data []byte) error {
	// Try both forms. decode ignores a value of the wrong type, so only the matching field is filled.
	decode(data, &p.link)
	return decode(data, &p.items)
}

func baseName(p string) string { return cleanText(path.Base(p)) }

func samePath(a, b string) bool {
	return strings.EqualFold(strings.TrimSuffix(a, "/"), strings.TrimSuffix(b, "/"))
}

var errNotRedfish = errors.New("the response is not valid Redfish; check the address and the protocol")

// decode is like json.Unmarshal, but a property of the wrong type is left empty and is not an error.
func decode(body []byte, into any) error {
	if err := json.Unmarshal(body, into); err != nil && !errors.As(err, new(*json.UnmarshalTypeError)) {
		return errNotRedfish
	}
	return nil
}
