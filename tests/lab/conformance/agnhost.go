// Agnhost has the two commands of upstream's test image that the tests of NetworkPolicies run.
// Each probe starts the program, and a small program starts faster on an emulated processor.
package main

import (
	"github.com/spf13/cobra"
	"k8s.io/kubernetes/test/images/agnhost/connect"
	"k8s.io/kubernetes/test/images/agnhost/porter"
)

func main() {
	root := &cobra.Command{Use: "agnhost"}
	root.AddCommand(connect.CmdConnect, porter.CmdPorter)
	cobra.CheckErr(root.Execute())
}
