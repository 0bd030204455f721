// metrics-server v0.8 with the libraries of a later Kubernetes, which the build has compiled already.
// Upstream's main package panics with these libraries. Remove this file with v0.9, which supports them.
package main

import (
	"errors"
	"flag"
	"fmt"

	"github.com/spf13/pflag"
	"k8s.io/apiserver/pkg/endpoints/openapi"
	"k8s.io/apiserver/pkg/server"
	"k8s.io/client-go/pkg/version"
	"k8s.io/component-base/logs"
	"k8s.io/klog/v2"
	"k8s.io/kube-openapi/pkg/common"
	"k8s.io/kube-openapi/pkg/util"
	"k8s.io/kube-openapi/pkg/validation/spec"
	"k8s.io/metrics/pkg/apis/metrics/v1beta1"
	"sigs.k8s.io/metrics-server/cmd/metrics-server/app/options"
	"sigs.k8s.io/metrics-server/pkg/api"
	generated "sigs.k8s.io/metrics-server/pkg/api/generated/openapi"
)

func main() {
	logs.InitLogs()
	defer logs.FlushLogs()
	settings := options.NewOptions()
	for _, flags := range settings.Flags().FlagSets {
		pflag.CommandLine.AddFlagSet(flags)
	}
	logFlags := flag.NewFlagSet("logging", flag.ExitOnError)
	logs.AddGoFlags(logFlags)
	pflag.CommandLine.AddGoFlagSet(logFlags)
	pflag.Parse()
	if settings.ShowVersion {
		fmt.Println(version.Get().GitVersion)
	} else if err := serve(settings); err != nil {
		klog.Exit(err)
	}
}

func serve(settings *options.Options) error {
	if err := errors.Join(settings.Validate()...); err != nil {
		return err
	}
	// The libraries prefer v1, which this release does not serve.
	if err := api.Scheme.SetVersionPriority(v1beta1.SchemeGroupVersion); err != nil {
		return err
	}
	config, err := settings.ServerConfig()
	if err != nil {
		return err
	}
	v3 := server.DefaultOpenAPIV3Config(definitions, openapi.NewDefinitionNamer(api.Scheme))
	v3.Info = config.Apiserver.OpenAPIV3Config.Info
	config.Apiserver.OpenAPIV3Config = v3
	config.Apiserver.OpenAPIConfig.GetDefinitions = definitions
	metricsServer, err := config.Complete()
	if err != nil {
		return err
	}
	return metricsServer.RunUntil(server.SetupSignalHandler())
}

// definitions renames upstream's OpenAPI definitions from Go paths (k8s.io/...) to model names (io.k8s....).
func definitions(reference common.ReferenceCallback) map[string]common.OpenAPIDefinition {
	renamed := map[string]common.OpenAPIDefinition{}
	byPath := func(path string) spec.Ref { return reference(util.ToRESTFriendlyName(path)) }
	for path, definition := range generated.GetOpenAPIDefinitions(byPath) {
		for index, dependency := range definition.Dependencies {
			definition.Dependencies[index] = util.ToRESTFriendlyName(dependency)
		}
		renamed[util.ToRESTFriendlyName(path)] = definition
	}
	return renamed
}
