// Command erase runs one erasure in a virtual machine and prints its progress and result.
//
//	erase ID DEVICE [METHOD]
//
// The first run for an ID stores the identity of DEVICE, as an approval does.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"

	"muster.internal/api"
	"muster.internal/internal/host/erase"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/sys/atomicfile"
)

func main() {
	req := api.ErasureRequest{ID: os.Args[1]}
	if len(os.Args) > 3 {
		req.Method = api.ErasureMethod(os.Args[3])
	}
	file := "/mnt/request-" + req.ID
	if text, err := os.ReadFile(file); err == nil {
		check(json.Unmarshal(text, &req))
	} else {
		disks, err := hardware.ReadDisks(os.DirFS("/sys"), os.DirFS("/proc"), "/dev")
		check(err)
		for _, d := range disks {
			if d.Path == os.Args[2] {
				req.Disk = d
			}
		}
		check(atomicfile.Replace(file, encode(req), 0o600))
	}
	result, err := erase.Run(context.Background(), "/mnt/state", req, func(p api.ErasureProgress) { fmt.Printf("progress %s\n", encode(p)) })
	check(err)
	fmt.Printf("result %s\n", encode(result))
}

func encode(v any) []byte {
	text, err := json.Marshal(v)
	check(err)
	return text
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
