package redfish

import (
	"cmp"
	"fmt"
	"net/url"
	"strconv"
	"strings"
	"time"
)

const (
	chassisListPath = rootPath + "/Chassis"
	thermalPath     = chassisPath + "/Thermal"
	storagePath     = systemPath + "/Storage"
	raidPath        = storagePath + "/RAID"
	// criticalCelsius is the upper critical threshold of the processor's sensor.
	criticalCelsius = 90
)

// Log adds an entry to the event log. severity is OK, Warning or Critical.
func (s *Server) Log(severity, message string) {
	s.logMu.Lock()
	defer s.logMu.Unlock()
	s.log = append(s.log, object{
		"Id": strconv.Itoa(len(s.log) + 1), "Created": time.Now().Format(time.RFC3339),
		"Severity": severity, "Message": message,
	})
}

// logPath returns the path of the event log, which each vendor has in another place.
func (s *Server) logPath() string {
	owner, name, _ := strings.Cut(cmp.Or(s.config.Traits.Log, "system/SEL"), "/")
	ownerPaths := map[string]string{"system": systemPath, "manager": managerPath}
	return ownerPaths[owner] + "/LogServices/" + name
}

func (s *Server) celsius() int {
	if s.config.IsHot != nil && s.config.IsHot() {
		return criticalCelsius + 5
	}
	return 45
}

func (s *Server) health() object {
	if s.celsius() >= criticalCelsius {
		return object{"State": "Enabled", "Health": "Critical"}
	}
	return object{"State": "Enabled", "Health": "OK"}
}

// healthDocument returns the Redfish resource at the given path if it concerns sensors, drives or the
// event log. For any other path it returns nil.
func (s *Server) healthDocument(path string, query url.Values) object {
	switch log := s.logPath(); path {
	case chassisListPath:
		return object{"Members": []object{link(chassisPath)}}
	case thermalPath:
		s.state.SensorReads++
		return object{"Temperatures": []object{{
			"Name": "CPU1 Temp", "ReadingCelsius": s.celsius(), "UpperThresholdCritical": criticalCelsius,
			"Status": s.health(),
		}}}
	case storagePath:
		return object{"Members": []object{link(raidPath)}}
	case raidPath:
		return object{"Name": "RAID controller", "Drives": []object{link(raidPath + "/0"), link(raidPath + "/1")}}
	case raidPath + "/0", raidPath + "/1":
		bay := path[len(path)-1:]
		return object{
			"Name": "Bay " + bay, "SerialNumber": s.config.Serial + "-R" + bay,
			"Status":           object{"State": "Enabled", "Health": "OK"},
			"FailurePredicted": bay == "1" && s.config.DriveFails != nil && s.config.DriveFails(),
		}
	case systemPath + "/LogServices", managerPath + "/LogServices":
		if !strings.HasPrefix(log, path) {
			return object{"Members": []object{}}
		}
		return object{"Members": []object{link(log)}}
	case log:
		return object{"Name": "Event log", "OverWritePolicy": "WrapsWhenFull", "Entries": link(log + "/Entries")}
	case log + "/Entries":
		return s.logPage(path, query)
	}
	return nil
}

// logPage returns the page of the event log that starts at the query's $skip, with a link to the next
// page.
func (s *Server) logPage(path string, query url.Values) object {
	s.logMu.Lock()
	defer s.logMu.Unlock()
	const pageSize = 50
	skip, _ := strconv.Atoi(query.Get("$skip"))
	members := []object{}
	for i := max(skip, 0); i < len(s.log) && len(members) < pageSize; i++ {
		if s.config.Traits.NewestFirst {
			members = append(members, s.log[len(s.log)-1-i])
		} else {
			members = append(members, s.log[i])
		}
	}
	page := object{"Members": members, "Members@odata.count": len(s.log)}
	if next := skip + len(members); next < len(s.log) {
		page["Members@odata.nextLink"] = fmt.Sprintf("%s?$skip=%d", path, next)
	}
	return page
}
