package bmc

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"math/bits"
	"slices"
	"strings"

	ipmi "github.com/bougou/go-ipmi/pkg/client"
	"github.com/bougou/go-ipmi/pkg/command/storage"
	"github.com/bougou/go-ipmi/pkg/types"

	"muster.internal/api"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/domain/inventory"
)

const (
	maxSensorRecords = 1024
	maxNewLogEntries = 1000   // event log entries that one check reads; the next check reads on
	lastRecord       = 0xffff // the "next record" ID that marks the end of a list
	bmcAddress       = 0x20   // the BMC's own address among the machine's controllers
	codeNotPresent   = 0xcb   // the completion code for a sensor or record that does not exist
)

// faultStates says which states of a sensor are faults. In each mask, bit n stands for the state with offset n.
type faultStates struct{ critical, warning uint16 }

// states returns the mask of the sensor states with the given offsets.
func states(offsets ...int) (mask uint16) {
	for _, offset := range offsets {
		mask |= 1 << offset
	}
	return mask
}

// worst returns the offset and the severity of the worst fault among the active states. The severity
// is "" if there is no fault. Among equally severe faults, the highest offset is returned.
func (f faultStates) worst(active uint16) (offset uint8, _ api.Severity) {
	if found := active & f.critical; found != 0 {
		return uint8(bits.Len16(found) - 1), api.SeverityCritical
	}
	if found := active & f.warning; found != 0 {
		return uint8(bits.Len16(found) - 1), api.SeverityWarning
	}
	return 0, ""
}

// sensorTypes gives the kind of part and the fault states for each type of sensor in table 42-3 of IPMI 2.0.
var sensorTypes = map[types.SensorType]struct {
	kind partKind
	faultStates
}{
	0x01: {kind: kindTemperature},
	0x02: {kind: kindPower}, // voltage
	0x03: {kind: kindPower}, // current
	0x04: {kind: kindFan},
	0x05: {kindIntrusion, faultStates{warning: states(0)}},
	0x07: {kindProcessor, faultStates{states(0, 1, 2, 3, 4, 5, 6, 11), states(8, 10, 12)}},
	0x08: {kindPower, faultStates{states(1), states(2, 3, 4, 5, 6)}}, // a supply
	0x09: {kindPower, faultStates{states(6), states(5, 7)}},          // the whole unit
	0x0c: {kindMemory, faultStates{states(1, 2, 3, 10), states(0, 4, 5, 7, 9)}},
	0x0d: {kindDrive, faultStates{states(1, 6), states(2, 5)}},
	0x0f: {kindOther, faultStates{warning: states(0, 1)}}, // the firmware's self-test
	0x10: {kindMemory, faultStates{warning: states(0)}},   // too many corrected errors to log
	0x12: {kindOther, faultStates{critical: states(2)}},   // an undetermined failure
	0x13: {kindBus, faultStates{states(4, 5, 8, 9, 10), states(1, 2, 7, 11)}},
	0x19: {kindTemperature, faultStates{critical: states(1)}}, // of the chip set
	0x21: {kindBus, faultStates{warning: states(0)}},          // a slot
	0x29: {kindOther, faultStates{warning: states(0, 1)}},     // a battery
}

// genericStates gives the faults among the states in table 42-2 of IPMI 2.0, which mean the same for every
// type of sensor. The threshold entry is for logged events; a current reading uses thresholdReading.
var genericStates = map[types.EventReadingType]faultStates{
	types.EventReadingTypeThreshold:          {states(2, 4, 9, 11), states(0, 7)},
	types.EventReadingTypePredictiveFailure:  {warning: states(1)},
	types.EventReadingTypeTransitionSeverity: {states(2, 3, 5, 6), states(1, 4)},
	types.EventReadingTypeRedundancy:         {states(5), states(1, 2, 3, 4, 6, 7)},
}

// thresholdReading gives the faults in the reading of a threshold sensor. Offsets 0 to 2 are the lower
// thresholds and 3 to 5 the upper ones, each in the order non-critical, critical, non-recoverable.
var thresholdReading = faultStates{states(1, 2, 4, 5), states(0, 3)}

// A sensor is a record of the BMC's sensor repository, or the source of an event.
type sensor struct {
	name        string
	owner       types.GeneratorID
	number      uint8
	sensorType  types.SensorType
	readingType types.EventReadingType
	full        *types.SDRFull // nil if its readings have no unit
}

func (s sensor) kind() partKind { return cmp.Or(sensorTypes[s.sensorType].kind, kindOther) }

func (s sensor) faults() faultStates {
	if s.readingType == types.EventReadingTypeSensorSpecific {
		return sensorTypes[s.sensorType].faultStates
	}
	return genericStates[s.readingType]
}

func (s sensor) describe(offset uint8) string {
	if e := s.readingType.EventForOffset(s.sensorType, offset); e != nil {
		return strings.TrimSpace(e.EventName)
	}
	return fmt.Sprintf("state %d", offset)
}

func (d *ipmiDriver) checkHealth(ctx context.Context, h *healthCheck) {
	status, err := d.chassisStatus(ctx)
	if err != nil {
		h.skip("", "the BMC", err)
		return
	}
	for _, f := range []struct {
		present bool
		kind    partKind
	}{
		{status.PowerFault || status.PowerOverload, kindPower},
		{status.CollingFanFault, kindFan},
		{status.DriveFault, kindDrive},
	} {
		if f.present {
			h.add(condition.Finding{
				Key: keyHealth + string(f.kind), Severity: api.SeverityWarning,
				Message: fmt.Sprintf("the BMC reports a %s fault", f.kind), Remedy: remedies[f.kind],
			})
		}
	}
	sensors, err := d.listSensors(ctx)
	if err != nil {
		h.skip(keySensor, "the sensors", err)
	} else if len(sensors) == 0 {
		h.skip(keySensor, "the sensors", errNotOffered)
	}
	// Even if the list is incomplete, the sensors in it are checked.
	if err := d.checkSensors(ctx, h, sensors); err != nil {
		h.skip(keySensor, "the sensors", err)
	}
	if err := d.checkLog(ctx, h, sensors); err != nil {
		h.skip(keyLog, "the event log", err)
	}
}

// listSensors reads the BMC's sensor repository. With an error, it returns the sensors read so far.
func (d *ipmiDriver) listSensors(ctx context.Context) (all []sensor, _ error) {
	for id, n := uint16(0), 0; id != lastRecord; n++ {
		if n == maxSensorRecords {
			return all, fmt.Errorf("the BMC lists more than %d", maxSensorRecords)
		}
		record, next, err := d.readSensorRecord(ctx, id)
		if id == 0 && hasCode(err, codeNotPresent) {
			return nil, nil // the repository is empty
		}
		if err != nil {
			return all, err
		}
		if s, ok := parseSensor(record); ok {
			all = append(all, s)
		}
		id = next
	}
	return all, nil
}

// readSensorRecord reads a record at once, or in pieces if it does not fit in one answer.
func (d *ipmiDriver) readSensorRecord(ctx context.Context, id uint16) (record []byte, next uint16, err error) {
	const headerSize, pieceSize = 5, 16
	var r storage.GetSDRResponse
	request := &storage.GetSDRRequest{RecordID: id, ReadBytes: 0xff} // 0xff asks for the whole record
	err = d.exchange(ctx, request, &r)
	if err == nil {
		return r.RecordData, r.NextRecordID, nil
	}
	if !errors.As(err, new(completionError)) || hasCode(err, codeNotPresent) {
		return nil, 0, err
	}

	// The BMC refused to send the whole record. IPMI allows reading in pieces only with a
	// reservation ID, which becomes invalid if the repository changes between the pieces.
	var reservation storage.ReserveSDRRepoResponse
	if err := d.exchange(ctx, &storage.ReserveSDRRepoRequest{}, &reservation); err != nil {
		return nil, 0, err
	}
	request.ReservationID = reservation.ReservationID
	for size := headerSize; len(record) < size; {
		request.ReadOffset, request.ReadBytes = uint8(len(record)), uint8(min(size-len(record), pieceSize))
		if err := d.exchange(ctx, request, &r); err != nil {
			return nil, 0, err
		}
		if len(r.RecordData) == 0 {
			return nil, 0, completionError(0) // treat an empty piece as a refusal, or the loop would never end
		}
		record = append(record, r.RecordData...)
		if len(record) >= headerSize {
			// The last byte of the header is the length of the rest of the record.
			size = min(headerSize+int(record[headerSize-1]), 0xff)
		}
	}
	return record, r.NextRecordID, nil
}

// parseSensor decodes a record of the BMC's sensor repository. It returns false if the record is
// malformed, or does not describe a sensor that can be read.
func parseSensor(record []byte) (_ sensor, ok bool) {
	defer func() { recover() }() // go-ipmi panics if a length in the record is wrong
	switch r, err := types.ParseSDR(record, 0); {
	case err != nil:
	case r.Full != nil:
		f := r.Full
		return sensor{
			cleanText(r.SensorName()), f.GeneratorID, uint8(f.SensorNumber), f.SensorType, f.SensorEventReadingType, f,
		}, true
	case r.Compact != nil:
		c := r.Compact
		return sensor{
			cleanText(r.SensorName()), c.GeneratorID, uint8(c.SensorNumber), c.SensorType, c.SensorEventReadingType, nil,
		}, true
	}
	return sensor{}, false
}

// checkSensors reports the sensors that the BMC says are in a fault state. It does not compare readings
// with thresholds itself. If the BMC refuses one reading, the other sensors are still checked.
func (d *ipmiDriver) checkSensors(ctx context.Context, h *healthCheck, sensors []sensor) (failure error) {
	names := map[string]int{}
	for _, s := range sensors {
		names[s.name]++
		if names[s.name] > 1 { // Dell calls many sensors "Temp" or "Status"
			s.name = fmt.Sprintf("%s %d", s.name, names[s.name])
		}
		// Skip sensors that have no fault states. Also skip those of other controllers, such as Intel's
		// Management Engine, because the BMC would have to be asked to forward (bridge) each request.
		if uint8(s.owner.OwnerID()) != bmcAddress || s.faults() == (faultStates{}) {
			continue
		}
		var value uint8
		var active uint16
		err := d.query(ctx, func(ctx context.Context) error {
			unit := new(ipmi.CommandContext).WithResponderAddr(bmcAddress).WithResponderLUN(uint8(s.owner.LUN()))
			r, err := d.client.GetSensorReading(ipmi.WithCommandContext(ctx, unit), s.number)
			if err != nil {
				return err
			}
			if !r.ReadingUnavailable && !r.SensorScanningDisabled {
				value = r.Reading
				active = uint16(r.OptionalData2&0x7f)<<8 | uint16(r.OptionalData1) // states 8 to 14, and 0 to 7
			}
			return nil
		})
		// A completionError is the BMC's refusal of this one reading. Any other error ends the check.
		if err != nil && !errors.As(err, new(completionError)) {
			return err
		}
		if err != nil && !isAbsent(err) {
			failure = err
		}
		if severity, message := s.rate(value, active); severity != "" {
			h.addSensor(s.name, s.kind(), severity, message)
		}
	}
	return failure
}

// isAbsent reports whether a BMC refused a reading because the part is absent or off, or because the
// sensor has no readings.
func isAbsent(err error) bool {
	const invalidData, illegalForSensor, notInThisState = 0xcc, 0xcd, 0xd5
	codes := []completionError{codeNotPresent, invalidData, illegalForSensor, notInThisState}
	return slices.ContainsFunc(codes, func(code completionError) bool { return hasCode(err, code) })
}

// rate returns the severity and a description of the sensor's worst fault, given its raw value and the
// mask of its active states. The severity is "" if there is no fault.
func (s sensor) rate(value uint8, active uint16) (_ api.Severity, message string) {
	if !s.readingType.IsThreshold() {
		offset, severity := s.faults().worst(active)
		return severity, withReading(s.name, "reports: "+s.describe(offset), "")
	}
	offset, severity := thresholdReading.worst(active)
	state, reading := "is too low", ""
	if offset >= 3 { // an upper threshold
		state = "is too high"
	}
	if s.full != nil && s.full.HasAnalogReading() {
		reading = fmt.Sprintf("%.5g %v", s.full.ConvertReading(value), s.full.SensorUnit)
	}
	return severity, withReading(s.name, state, reading)
}

// checkLog reads the new entries of the system event log. h.LogCursor is the whole last entry that was
// read, in hex. An entry's timestamp alone would not identify it, because timestamps may count from the
// BMC's start. Neither would its ID, because clearing the log resets the IDs.
func (d *ipmiDriver) checkLog(ctx context.Context, h *healthCheck, sensors []sensor) error {
	const entrySize = 16
	var info storage.GetSELInfoResponse
	if err := d.exchange(ctx, &storage.GetSELInfoRequest{}, &info); err != nil {
		return err
	}
	if info.OperationSupport.Overflow || info.FreeBytes < entrySize {
		h.addFullLog()
	}
	if info.Entries == 0 {
		h.LogCursor = ""
		return nil
	}
	read := func(id uint16) (r storage.GetSELEntryResponse, err error) {
		err = d.exchange(ctx, &storage.GetSELEntryRequest{RecordID: id, ReadBytes: 0xff}, &r)
		return r, err
	}

	// Continue after the cursor's entry if the log still has it, and otherwise from the start.
	var next uint16 // 0 is the first entry
	if last, _ := hex.DecodeString(h.LogCursor); len(last) == entrySize {
		r, err := read(binary.LittleEndian.Uint16(last)) // an entry begins with its ID
		switch {
		case hasCode(err, codeNotPresent):
		case err != nil:
			return err
		case string(r.Data) == string(last):
			next = r.NextRecordID
		}
	}

	var events []event
	defer func() { h.addEvents(events) }()
	for range maxNewLogEntries {
		if next == lastRecord {
			return nil
		}
		r, err := read(next)
		if err != nil {
			return err
		}
		next, h.LogCursor = r.NextRecordID, hex.EncodeToString(r.Data[:min(len(r.Data), entrySize)])
		if e, ok := parseEvent(r.Data, sensors); ok {
			events = append(events, e)
		}
	}
	if next == lastRecord {
		return nil
	}
	return fmt.Errorf("it has more than %d new entries; the next check reads on", maxNewLogEntries)
}

// parseEvent decodes an entry of the system event log, and looks up its sensor's name in the given
// list. It returns false for an entry that is not about a fault, or has a vendor's own format.
func parseEvent(entry []byte, sensors []sensor) (_ event, ok bool) {
	parsed, err := types.ParseSEL(entry)
	if err != nil {
		return event{}, false
	}
	if parsed.Standard == nil {
		return event{}, false
	}
	e := parsed.Standard
	source := sensor{number: uint8(e.SensorNumber), sensorType: e.SensorType, readingType: e.EventReadingType}
	source.name = fmt.Sprintf("sensor %#02x", source.number)
	for _, s := range sensors {
		if s.number == source.number && s.sensorType == source.sensorType {
			source.name = fmt.Sprintf("%q", s.name)
		}
	}
	offset := e.EventData.EventReadingOffset()
	_, severity := source.faults().worst(1 << offset)
	found := event{
		key:      fmt.Sprintf("%02x.%d", source.number, offset),
		id:       hex.EncodeToString(entry),
		kind:     source.kind(),
		severity: severity,
		text:     fmt.Sprintf("%q for %s", source.describe(offset), source.name),
		ends:     e.EventDir == types.EventDirDeassertion,
	}
	// If these bits of a memory event are set, its third data byte is the number of the memory module.
	const hasModule = 0x30
	if e.SensorType == types.SensorTypeMemory && e.EventData.EventData1&hasModule == hasModule {
		found.key += fmt.Sprintf(".%d", e.EventData.EventData3)
		found.text += fmt.Sprintf(", module %d", e.EventData.EventData3)
	}
	return found, severity != ""
}

// inventory returns only the BMC's own firmware version. IPMI has no standard commands for BIOS settings
// or other firmware.
func (d *ipmiDriver) inventory(ctx context.Context) Inventory {
	found := Inventory{Settings: map[string]string{}}
	// If the query fails, the inventory lists no firmware.
	d.queryVerified(ctx, func(ctx context.Context) error {
		r, err := d.client.GetDeviceID(ctx)
		if err != nil {
			return err
		}
		version := fmt.Sprintf("%d.%02d", r.MajorFirmwareRevision, r.MinorFirmwareRevision)
		found.Firmware = []inventory.Firmware{{Name: "BMC", Version: version}}
		return nil
	})
	return found
}
