package redfish

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

const (
	rootPath       = "/redfish/v1"
	sessionsPath   = rootPath + "/SessionService/Sessions"
	systemsPath    = rootPath + "/Systems"
	systemPath     = systemsPath + "/1"
	gpuBoardPath   = systemsPath + "/Baseboard"
	secondNodePath = systemsPath + "/2"
	settingsPath   = systemPath + "/Pending"
	actionInfoPath = systemPath + "/ResetActionInfo"
	resetPath      = systemPath + "/Actions/ComputerSystem.Reset"
	chassisPath    = rootPath + "/Chassis/1"
	managerPath    = rootPath + "/Managers/1"
	protocolsPath  = managerPath + "/NetworkProtocol"
)

type object = map[string]any

func link(path string) object { return object{"@odata.id": path} }

// A request is a decoded request body. It has the properties of all kinds of request that the server
// handles.
type request struct {
	UserName, Password      string
	ResetType               string
	Boot                    *struct{ BootSourceOverrideTarget, BootSourceOverrideEnabled, BootSourceOverrideMode string }
	LocationIndicatorActive *bool
	IndicatorLED            string

	raw []byte
}

// refuse returns an error status with a message of Redfish's base registry.
func refuse(status int, message string) *Answer {
	return &Answer{Status: status, MessageID: "Base.1.8." + message}
}

func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	// Read the body first, because only then does net/http cancel the context when the client
	// disconnects.
	data, _ := io.ReadAll(io.LimitReader(r.Body, 1<<16))
	s.mu.Lock()
	defer s.mu.Unlock()
	s.state.Requests++
	// Block while the fault Hang is set, or while an earlier request hangs.
	for s.faults.Hang || s.hanging != nil {
		if s.hanging != nil {
			s.await(r, s.hanging)
		} else {
			s.await(r, s.newFaults)
		}
	}
	w.Header().Set("Content-Type", "application/json")
	var answer *Answer
	if s.faults.Intercept != nil {
		answer = s.faults.Intercept(r)
	}
	body := request{raw: data}
	switch {
	case answer != nil && answer.Hang:
		s.hanging = make(chan struct{})
		defer func() {
			close(s.hanging)
			s.hanging = nil
		}()
		s.await(r, nil) // never returns; it aborts the request when the client gives up
	case answer != nil: // the intercepted answer is sent below
	case len(data) > 0 && json.Unmarshal(data, &body) != nil:
		answer = refuse(http.StatusBadRequest, "MalformedJSON")
	default:
		answer = s.route(w, r, body)
	}
	if answer == nil {
		return
	}
	if answer.RetryAfter > 0 {
		w.Header().Set("Retry-After", fmt.Sprint(answer.RetryAfter))
	}
	w.WriteHeader(answer.Status)
	json.NewEncoder(w).Encode(object{"error": object{
		"code": "Base.1.8.GeneralError", "@Message.ExtendedInfo": []object{{"MessageId": answer.MessageID}},
	}})
}

// await waits, with s.mu released, until the given channel is closed. If the client of r gives up first,
// await aborts the request by panicking with http.ErrAbortHandler.
func (s *Server) await(r *http.Request, event <-chan struct{}) {
	s.mu.Unlock()
	select {
	case <-event:
	case <-r.Context().Done():
	}
	s.mu.Lock()
	if r.Context().Err() != nil {
		panic(http.ErrAbortHandler)
	}
}

// route authenticates and handles a request. It either writes a successful response and returns nil, or
// returns the error to send.
func (s *Server) route(w http.ResponseWriter, r *http.Request, body request) *Answer {
	path := strings.TrimSuffix(r.URL.Path, "/")
	if r.Method == http.MethodPost && path == sessionsPath {
		return s.logIn(w, body)
	}
	if path != rootPath && !s.authenticate(r) {
		if !s.config.Traits.SessionsOnly && !s.config.Traits.HiddenBasic {
			w.Header().Set("WWW-Authenticate", `Basic realm="BMC"`)
		}
		return refuse(http.StatusUnauthorized, "NoValidSession")
	}
	var refused *Answer
	switch {
	case r.Method == http.MethodGet:
		doc := s.document(path, r.URL.Query())
		if doc == nil {
			return refuse(http.StatusNotFound, "ResourceMissingAtURI")
		}
		doc["@odata.id"] = path
		if s.config.Traits.ETags || s.config.Traits.RefusesIfMatch {
			w.Header().Set("ETag", "W/"+s.etag(path))
		}
		json.NewEncoder(w).Encode(doc)
		return nil
	case r.Method == http.MethodDelete && s.sessions[path] != "":
		delete(s.sessions, path)
	case s.faults.Busy > 0:
		s.faults.Busy--
		refused = refuse(http.StatusServiceUnavailable, "ServiceTemporarilyUnavailable")
	case s.faults.Ignore: // report success, but change nothing
	case s.config.Recording != nil:
		refused = s.replayChange(r.Method, path, body)
	case r.Method == http.MethodPost && path == resetPath:
		refused = s.reset(body.ResetType, s.config.Traits.ResetTypes)
	case r.Method == http.MethodPatch:
		refused = s.patch(path, r.Header.Get("If-Match"), body)
	default:
		refused = refuse(http.StatusMethodNotAllowed, "OperationNotAllowed")
	}
	if refused == nil {
		w.WriteHeader(http.StatusNoContent)
	}
	return refused
}

// checkPassword reports whether a login succeeds. It counts wrong passwords, and locks the account after
// Traits.LockAfter of them in a row.
func (s *Server) checkPassword(username, password string) bool {
	if username == s.config.Username && password == s.config.Password {
		s.failures = 0
		return !s.state.Locked
	}
	// Earlier wrong passwords are forgotten after 15 minutes without another.
	if s.config.Now != nil {
		now := s.config.Now()
		if now.Sub(s.failedAt) > 15*time.Minute {
			s.failures = 0
		}
		s.failedAt = now
	}
	s.state.FailedLogins++
	s.failures++
	if s.failures == s.config.Traits.LockAfter {
		s.state.Locked = true
	}
	return false
}

func (s *Server) authenticate(r *http.Request) bool {
	if username, password, ok := r.BasicAuth(); ok {
		return !s.config.Traits.SessionsOnly && s.checkPassword(username, password)
	}
	for _, token := range s.sessions {
		if token == r.Header.Get("X-Auth-Token") {
			return true
		}
	}
	return false
}

func (s *Server) logIn(w http.ResponseWriter, body request) *Answer {
	const maxSessions = 4
	if !s.checkPassword(body.UserName, body.Password) {
		return refuse(cmp.Or(s.config.Traits.LoginRefusal, http.StatusUnauthorized), "NoValidSession")
	}
	if len(s.sessions) == maxSessions {
		return refuse(http.StatusServiceUnavailable, "SessionLimitExceeded")
	}
	path := fmt.Sprintf("%s/%d", sessionsPath, s.state.Requests)
	s.sessions[path] = rand.Text()
	w.Header().Set("Location", path)
	if s.config.Traits.SessionByName {
		w.Header().Set("Location", "https://bmc.invalid"+path)
	}
	w.Header().Set("X-Auth-Token", s.sessions[path])
	w.WriteHeader(http.StatusCreated)
	return nil
}

// etag returns an entity tag that changes with every reset or PATCH. The length of the path makes the
// tags of most resources differ from each other.
func (s *Server) etag(path string) string { return fmt.Sprintf(`"%d-%d"`, len(path), s.revision) }

// document returns the resource at path, or nil.
func (s *Server) document(path string, query url.Values) object {
	traits := s.config.Traits
	switch {
	case path == systemsPath && s.faults.NoSystems > 0:
		s.faults.NoSystems--
		return object{"Members": []object{}}
	case strings.HasPrefix(path, systemsPath) && s.faults.NoSystems > 0:
		return nil
	case s.config.Recording != nil:
		return s.replayDocument(path, query.Has("$expand"))
	case path == systemsPath && traits.SecondNode:
		return object{"Members": []object{link(secondNodePath), link(systemPath)}}
	case path == secondNodePath && traits.SecondNode:
		reset := object{"target": secondNodePath + "/Reset"}
		return object{"SerialNumber": s.config.Serial, "PowerState": "On", "Actions": object{"#ComputerSystem.Reset": reset}}
	case path == rootPath:
		return object{"RedfishVersion": "1.15.0", "Systems": link(systemsPath), "Chassis": link(chassisListPath),
			"Links": object{"Sessions": link(sessionsPath)}}
	case path == systemsPath && traits.GPUBoard:
		return object{"Members": []object{link(gpuBoardPath), link(systemPath)}}
	case path == systemsPath:
		return object{"Members": []object{link(systemPath)}}
	case path == gpuBoardPath && traits.GPUBoard:
		return object{"SerialNumber": "GPU-" + s.config.Serial, "PowerState": "Off"}
	case path == systemPath:
		return s.withLight(path, s.system())
	case path == managerPath:
		return object{"DateTime": cmp.Or(s.faults.DateTime, time.Now().Format(time.RFC3339)),
			"NetworkProtocol": link(protocolsPath), "LogServices": link(managerPath + "/LogServices"), "FirmwareVersion": "1.00"}
	case path == protocolsPath && s.config.IPMIPort != 0:
		return object{"IPMI": object{"ProtocolEnabled": true, "Port": s.config.IPMIPort}}
	case path == chassisPath:
		return s.withLight(path, object{"Thermal": link(thermalPath)})
	case path == settingsPath && traits.BootInSettings:
		return object{"Boot": s.boot(s.state.NextBoot)}
	case path == settingsPath && traits.Settings:
		return object{"Boot": object{"BootOrder": []string{}}}
	case path == actionInfoPath && traits.ActionInfo:
		return object{"Parameters": []object{{"Name": "ResetType", "AllowableValues": traits.ResetTypes}}}
	}
	return s.healthDocument(path, query)
}

// system returns the machine's ComputerSystem resource, without the identify light.
func (s *Server) system() object {
	traits := s.config.Traits
	reset := object{"target": resetPath, "ResetType@Redfish.AllowableValues": traits.ResetTypes}
	if traits.ActionInfo {
		reset = object{"target": resetPath, "@Redfish.ActionInfo": actionInfoPath}
	}
	boot := s.boot("")
	if !traits.BootInSettings {
		boot = s.boot(s.state.NextBoot)
		boot["BootSourceOverrideTarget@Redfish.AllowableValues"] = traits.BootTargets
	}
	doc := object{
		"UUID": s.config.UUID, "SerialNumber": s.config.Serial, "Manufacturer": "muster", "Model": "simulated server",
		"PowerState": s.powerState(), "Boot": boot, "Status": s.health(), "LogServices": link(systemPath + "/LogServices"),
		"Actions": object{"#ComputerSystem.Reset": reset}, "Storage": link(storagePath),
		"Links": object{"Chassis": []object{link(chassisPath)}, "ManagedBy": []object{link(managerPath)}},
	}
	if traits.SwappedUUID {
		doc["UUID"] = strings.ToUpper(api.SwapUUID(s.config.UUID))
	}
	if traits.Dell {
		doc["Manufacturer"] = "Dell Inc."
	}
	if traits.SerialInSKU {
		doc["SerialNumber"], doc["SKU"] = "BOARD-"+s.config.Serial, s.config.Serial
	}
	if s.config.ReportsBoard != nil && s.config.ReportsBoard() {
		doc["UUID"], doc["SerialNumber"] = nil, "BOARD-"+s.config.Serial
	}
	if traits.Settings {
		doc["@Redfish.Settings"] = object{"SettingsObject": link(settingsPath)}
	}
	return doc
}

// boot returns the Boot property for a one-time override to target, or for no override if target is
// empty.
func (s *Server) boot(target string) object {
	enabled := "Once"
	if target == "" {
		enabled = "Disabled"
	}
	boot := object{"BootSourceOverrideTarget": cmp.Or(target, "None"), "BootSourceOverrideEnabled": enabled}
	if s.state.BootMode != "" {
		boot["BootSourceOverrideMode"] = s.state.BootMode
	}
	return boot
}

// powerState returns the value of PowerState. After a reset, the first Traits.Transition calls
// return PoweringOn or PoweringOff.
func (s *Server) powerState() any {
	if s.faults.PowerState != "" {
		return json.RawMessage(s.faults.PowerState)
	}
	state := "Off"
	if s.config.Machine.PoweredOn() {
		state = "On"
	}
	if s.transition > 0 {
		s.transition--
		return "Powering" + state
	}
	return state
}

func (s *Server) lightPath() string {
	if s.config.Traits.ChassisLight {
		return chassisPath
	}
	return systemPath
}

// withLight adds the state of the identify light to doc, if the resource at path is the one that has
// the light.
func (s *Server) withLight(path string, doc object) object {
	switch lit := s.config.Traits.IndicatorLED; {
	case path != s.lightPath():
	case lit == "":
		doc["LocationIndicatorActive"] = s.state.Identify
	case s.state.Identify:
		doc["IndicatorLED"] = lit
	case s.config.Traits.Dell:
		doc["IndicatorLED"] = "Lit"
	default:
		doc["IndicatorLED"] = "Off"
	}
	return doc
}

// reset carries out a ComputerSystem.Reset action of the given type. It returns nil on success.
func (s *Server) reset(kind string, allowed []string) *Answer {
	if !slices.Contains(allowed, kind) {
		return refuse(http.StatusBadRequest, "ActionParameterValueNotInList")
	}
	machine := s.config.Machine
	wasOn := machine.PoweredOn()
	wantOn := true
	switch kind {
	case "ForceOff", "GracefulShutdown":
		wantOn = false
	case "PushPowerButton":
		wantOn = !wasOn
	}
	isRestart := kind == "PowerCycle" || kind == "ForceRestart"
	if wasOn == wantOn && !isRestart {
		return refuse(http.StatusConflict, "NoOperation")
	}
	if wasOn {
		if err := machine.PowerOff(); err != nil {
			return refuse(http.StatusInternalServerError, "InternalError")
		}
	}
	if wantOn {
		target := s.state.NextBoot
		s.state.NextBoot = "" // the override is valid for one boot
		if err := machine.PowerOn(target); err != nil {
			return refuse(http.StatusInternalServerError, "InternalError")
		}
	}
	const maxResets = 100
	if len(s.state.Resets) == maxResets {
		s.state.Resets = s.state.Resets[1:]
	}
	s.state.Resets = append(s.state.Resets, kind)
	s.transition = s.config.Traits.Transition
	s.revision++
	return nil
}

// patch handles a PATCH that sets the boot override or the identify light. It returns nil on success.
func (s *Server) patch(path, ifMatch string, body request) *Answer {
	traits := s.config.Traits
	etag, bootPath := "W/"+s.etag(path), systemPath
	if traits.StrongETags {
		etag = s.etag(path)
	}
	if traits.BootInSettings {
		bootPath = settingsPath
	}
	isLight := path == s.lightPath()
	namesMode := body.Boot != nil && body.Boot.BootSourceOverrideMode != ""
	isValidOverride := body.Boot != nil && body.Boot.BootSourceOverrideEnabled == "Once" &&
		slices.Contains(traits.BootTargets, body.Boot.BootSourceOverrideTarget)
	isValidLED := traits.IndicatorLED != "" && (body.IndicatorLED == "Off" || body.IndicatorLED == traits.IndicatorLED)
	switch {
	case traits.RefusesIfMatch && ifMatch != "":
		return refuse(http.StatusPreconditionFailed, "PreconditionFailed")
	case namesMode && (traits.FixedBootMode || traits.BootMode == ""):
		return refuse(http.StatusBadRequest, "PropertyNotWritable")
	case body.Boot != nil && !namesMode && traits.NeedsBootMode:
		return refuse(http.StatusBadRequest, "PropertyMissing")
	case traits.ETags && ifMatch == "":
		return refuse(http.StatusPreconditionRequired, "PreconditionRequired")
	case traits.ETags && ifMatch != etag:
		return refuse(http.StatusPreconditionFailed, "PreconditionFailed")
	case path == bootPath && isValidOverride:
		s.state.NextBoot = body.Boot.BootSourceOverrideTarget
		s.state.BootMode = cmp.Or(body.Boot.BootSourceOverrideMode, s.state.BootMode)
	case isLight && traits.IndicatorLED == "" && body.LocationIndicatorActive != nil:
		s.state.Identify = *body.LocationIndicatorActive
	case isLight && isValidLED:
		s.state.Identify = body.IndicatorLED != "Off"
	default:
		return refuse(http.StatusBadRequest, "PropertyValueNotInList")
	}
	s.revision++
	return nil
}
