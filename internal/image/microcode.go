package image

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"os"
	"path"
	"slices"
	"strings"
)

// Where the kernel looks for microcode (Linux Documentation/arch/x86/microcode.rst).
const (
	intelMicrocode = "kernel/x86/microcode/GenuineIntel.bin"
	amdMicrocode   = "kernel/x86/microcode/AuthenticAMD.bin"
)

// fetchMicrocode returns the microcode archive for all Intel and AMD processors.
func fetchMicrocode(ctx context.Context, a *apt) ([]byte, error) {
	files, err := a.firmwareOf(ctx, []string{"amd64-microcode", "intel-microcode"})
	if err != nil {
		return nil, fmt.Errorf("cannot add microcode: %w", err)
	}
	return microcodeArchive(files)
}

// microcodeArchive packs the microcode among the firmware files as an uncompressed cpio
// archive. The kernel loads microcode before it can decompress anything, so this archive must be at the
// start of the initrd.
func microcodeArchive(firmware tree) ([]byte, error) {
	var amd []byte
	var intel [][]byte
	for _, name := range firmware.sortedNames() {
		isAMD := path.Dir(name) == "amd-ucode" && strings.HasSuffix(name, ".bin")
		if !isAMD && path.Dir(name) != "intel-ucode" {
			continue
		}
		b, err := os.ReadFile(firmware[name].source)
		if err != nil {
			return nil, err
		}
		if isAMD {
			amd = append(amd, b...)
		} else if intel, err = appendIntelUpdates(intel, b); err != nil {
			return nil, fmt.Errorf("microcode file %s: %w", name, err)
		}
	}
	if len(amd) == 0 || len(intel) == 0 {
		return nil, fmt.Errorf("the microcode packages have %d bytes for AMD and %d updates for Intel; expected some of each", len(amd), len(intel))
	}
	t := tree{amdMicrocode: {mode: modeFile | 0o644, body: amd}, intelMicrocode: {mode: modeFile | 0o644, body: bytes.Join(intel, nil)}}
	// Intel's processors read an update in place and need it on a 16-byte boundary, but
	// cpio aligns to 4 bytes. So grow a padding file, which sorts before the updates, until they are aligned.
	for padding := ""; ; padding += "\x00\x00\x00\x00" {
		t.addText(path.Dir(intelMicrocode)+"/.padding", padding)
		var b bytes.Buffer
		if err := t.writeCPIO(&b); err != nil {
			return nil, err
		}
		// A file's data follows its name and the name's terminating zero, at the next multiple of 4 bytes.
		nameEnd := bytes.Index(b.Bytes(), []byte(intelMicrocode)) + len(intelMicrocode) + 1
		dataStart := (nameEnd + 3) / 4 * 4
		if dataStart%16 == 0 {
			return b.Bytes(), nil
		}
	}
}

// appendIntelUpdates splits a microcode file into its updates, and appends those that are not in the given
// list yet. There are duplicates because an update for several processors is in each processor's file. An
// update's header is described in Intel's Software Developer's Manual, volume 3A, "Microcode Update
// Facilities".
func appendIntelUpdates(list [][]byte, file []byte) ([][]byte, error) {
	const headerSize, dataSizeOffset, totalSizeOffset, defaultSize = 48, 28, 32, 2048
	for len(file) > 0 {
		size := defaultSize // applies if the header's data size is zero
		if len(file) >= headerSize && binary.LittleEndian.Uint32(file[dataSizeOffset:]) != 0 {
			size = int(binary.LittleEndian.Uint32(file[totalSizeOffset:]))
		}
		if size < headerSize || size > len(file) {
			return nil, fmt.Errorf("an update claims %d bytes, but %d remain", size, len(file))
		}
		update := file[:size]
		if !slices.ContainsFunc(list, func(have []byte) bool { return bytes.Equal(have, update) }) {
			list = append(list, update)
		}
		file = file[size:]
	}
	return list, nil
}
