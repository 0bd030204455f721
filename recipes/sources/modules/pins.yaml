# Expected SHA-256 of the files that are built from Go modules: toolchain -> architecture -> component -> file.
#
# The same toolchain builds the same bytes in every directory, for every user and at any time. If a digest differs, the
# build fails. If a toolchain is missing here, manifests call its files "not pinned".
#
# Static C programs contain parts of the C library. Their toolchain therefore names the compiler and the C libraries.
# The digests of these parts are in brackets.
#
# `doit bump COMPONENT VERSION` writes this file.

go1.26.8:
  amd64:
    cni-plugins v1.9.1:
      bandwidth: 475cdd50cb75bc559444537b083c5094df00d591d20a1b435891f4eaed9c9e0d
      bridge: eb46edb0c6e82df7ccec7ef8784f3b5d6810567660abc9081bc110e93023ff2c
      dhcp: 7483a8fa2d2506cbbfee38bea65de7aac57a9fa777d0bded5421058d67941331
      dummy: a7409ec7ed11d9585e298782f137f7b15459902e96cfaca3b47f1f5bad213cba
      firewall: 0d638154482eaa9bd22e1e0909a45e5e2e40c4f21feff129b73ba2a8c3f852a7
      host-device: a597290f88440922896800edc9fa9561e595edbd6014ac58df352c867144ffd8
      host-local: bb6f9f6cb156aeebec3b9b99cead58ebb77dfb91a3a7cf9bf9b29b3e806a2d8f
      ipvlan: eaed70ea31e79af7f6b649ccabd2cafbbcaaa611e385d0107d48e9d27a3c7e46
      loopback: 4d2b493a3fc5b8b46f4f0bbcf2d35a876d9e104d71ca8bae814393400a52928f
      macvlan: 9af785ef30a5c6cb7fa1e1577ad6a22012f391b2fa87685bec0cd44e7b738dcd
      portmap: 82f1f5df9e1ae7bd02d6bdf2f88bcfbea22d5697a5e7b21f9246f775d81500da
      ptp: 839318e4967d939eca3f272917ea9273c7f41832f94729d0fcbc6b22b0c411b7
      sbr: 63d19ee203eb30137b71793e09a59aad7ea10ff82039e38d8df2a4c4dfbae626
      static: a5f10927aee64345748245ae4ed4adddb3a8f8d594080bc1c1364f37583b3eec
      tap: f6f4adc586a5d10b1613173ee031f3c3d8b2838f038c757f384e5a1d392df12c
      tuning: 6676c532bd7bb3cfd502bf33218312a025a724bde264ad4e69dfd586bb1d1ffc
      vlan: 832b3031d5ed4c9cde709e247f7b1be7e48ae75b944972fb2013f15fdd69f339
      vrf: a2fd43047906f02980599c58d822dbd62738993f6e332c8665e80d5819143e3e
    containerd v2.3.6:
      containerd: c3178e809d2409fe3b19e82b89ff01feb867d7b67fc35c552aadd0457410709c
      containerd-shim-runc-v2: 26141c60b792e3aa0659c7e1bc9966036da8abfbb98bbbcec644e27481038f69
      ctr: 24d91f5cfa40dc1edbdd9215bfd3cbe5a8452a71ce5fa504678d66432c97608a
    coredns v1.14.6:
      coredns: fd77ecb04a7c3070977764ec33d3704c7bd478370bd61b5a329ed885aee7f638
    cri-tools v1.36.0:
      crictl: 4687c6b8076c0374768fbfaa1a4c46f5eb9784adf8c994f6fcb32c0ee1c971d2
    etcd v3.7.2:
      etcd: d09a0ccdc720ec5ccadadc8246e3711090f4749d2dfebb8b1627bf31845932ca
      etcdctl: aaa1bbe308c3ddbedeb4670e41aedd36a34939ad8cf86454c52a4c36e2b87d2f
      etcdutl: cb278c8949a9aa5a6b6e3e2568ff6a3f002835c2860ca9efd88440ed3022ac00
    helm v4.3.0:
      helm: b2059eb61b0416de3214d462a256a6df84880fef264a7253ece4fa2b2d80841b
    kube-network-policies v0.8.0:
      netpol: d0aca5586a02b48b243bb5b9bb6a435fe21d244a0148707bf1c9801974b45af4
    kubernetes v1.37.1:
      kube-apiserver: e7a5dc09d5f20820eaa1639ace5b5f7a842b6e728564031b60d97c320787ef0b
      kube-controller-manager: 1950e0a827bb74adad669ff356339867876690947b4fb931d51d9d1735f8798d
      kube-proxy: 821fcf03cce6623e1f66539d4ed7668686a170fe10453075115df05cd1b11c4e
      kube-scheduler: 2b6980044afaf7c269232221054a00fb56e990f8d9274cba156947120efa5b44
      kubectl: 7150817af0585f7d1dd8458d32184e79cd10e80d727492111a7a517fcfa63142
      kubelet: 0647a073e8a4ccd7c09dec2662a2255952d0bd0bb74319b5d41dfd3ec6e87976
    local-path-provisioner v0.0.37:
      local-path-provisioner: bd60d9238b2b50d382c0d322f162ece51dac2204d0eed13f4f0426bcd7a92f39
    metallb v0.16.2:
      metallb-controller: 6d41979c0d73eb30272d60934ffa829b5ca508bd44d3ab79b8ad1748e35e1c35
      metallb-speaker: d15111d2d2916abb088cc9b0bf5c885bf8a983f7a615482c1bd74b24c9e0dc11
    metrics-server v0.8.1:
      metrics-server: 5c15f04aeefb7e167b10a55f0e1e0019614c03504ebc8b2074e23193ffb359f9
    traefik v3.6.12:
      traefik: d19cbf3ad64ce0729fcf4680f97cd0e35027f4399f248ce117a0ef00103cddc8
  arm64:
    cni-plugins v1.9.1:
      bandwidth: 5874a41ef8bf6e1cbf740e8da5d521979e3086b939260e208292423880c0b4ef
      bridge: 721f4a1a3e0cf6e41fd29b6467ece8f7913f32e2a315d1bd85a9f3b93b79a097
      dhcp: 6a17d7c86616c5e2dcb557da75f94e00c8175037cae7cbafcd578eb57decc973
      dummy: 70c0c7ed708c3fada5b4326a45a832bc1364a71176814d78c96d9c523eff4985
      firewall: 1f109c396ccf45b7848507c707ffda027a4ab36167f46699d0e4d0bfbb850467
      host-device: 2267837ef868c5ed420de59961e3c037a1987c844ad4814de7c630616d08069c
      host-local: 5b9ab795aeb7a6a901161c65917ec75223221baffab43f33f0e90fc415bd62fa
      ipvlan: 1bd69a257479929b91634dac0bd8ca139b08394a8bf4c791b762d1dc23901ecd
      loopback: 1727c397dc4465da161371fa2671d0cd2f349a43562838ad8cea4bc37e97d04b
      macvlan: 16b2ce70b19c72e3a4dd6291ac8ca5bfd1623ad35101221115a48ba91a0159fd
      portmap: 59abf0f0056641a14bf52b07d6e240d916a6c780ef090fba947abfa50e65412c
      ptp: 34fba3b08b3a7d8f6c708cbfefb936f6ebe5361311e0c9e365f21a3ef9d4eec9
      sbr: 29feea7b61dd292504e74ad78e95cfc91a688abf29f91f9b324f1b4971264274
      static: 4f8d08c410dbbdb4f33ca6a6608e40d8a35b01a93b133bb43d4ea231ed8be38e
      tap: ca19ec9a0aaed65bb1637dbaa5eef9b92ebd2fe28b3c7a73de44075bdcf34ab9
      tuning: 0bfa31238e461c1a3f6d075ac29fde67d52b65fdb27e17df898f8182d46a6b14
      vlan: aa0f7847e48b6be351f9ec04c9688a2f0b58b3a7c87208362407204bd8bce5b5
      vrf: 1d955649e251063eb8da3cd036c43b4331cc3443f2394d89a7d925598ed8f953
    containerd v2.3.6:
      containerd: 04365fb300ffbdf894f4c2d547ad56da465de6577c25b490ab6ae2aa7aa60822
      containerd-shim-runc-v2: 63f16b379e6ddf0713499e78323624a5c4bc5262e322cb37ccf25ffe07735ff7
      ctr: afc2b1964e293837633ad37798143e7b1c79023dd5108bbefff540beb2d5ab45
    coredns v1.14.6:
      coredns: 2605b31164ac9476baf0f3192d3544916d35e4ac0dca81cd07bfc98a16750661
    cri-tools v1.36.0:
      crictl: 47ccb8cc8b7f0e7d709ad3d95ed22bdc3b142b202c04ae36d9c64647e2126517
    etcd v3.7.2:
      etcd: f1f5a9612956bc03775b1ffe3d405ea859a1eb942907b7f76da93449ad4fc64d
      etcdctl: de4cac09eb3479b51626340c4072f9d33c3227457fdcb3d7ce061b33537734b9
      etcdutl: 8a9607c9e3231d5587d150706093eba18875fd3a1c41c2eac68b2ef53dacb7f3
    flannel v0.28.7:
      flanneld: 56f829eff10eb0275f4ade4edcebbd9288faffa1a32c0d999265df1f96e168df
    helm v4.3.0:
      helm: 5ccb9a518a539a540b68ef8d0391f6a5e56f2980652dc2c6e71263b09857eb09
    kube-network-policies v0.8.0:
      netpol: e765e9eaa44b63b2805e8f1dcd39b7b860ba6ba9f09b796864bc0025a7df40ca
    kubernetes v1.37.1:
      kube-apiserver: c5f0af52bba2d6b191414bbb552e80a35ff695e92a256adb0b835c8b1ca91847
      kube-controller-manager: 1ac4e30e8019d130dcb6b4bf6014f4b936c97289305aff6a6dab23b236c66ca8
      kube-proxy: c7937c7d1b3f759a55f30b44533493f8b504d3177fd0fd964388fd8bdcf74fd5
      kube-scheduler: 00fc6206ac306ec26a5dc3040ee4b769819d48ccfdef1df81f376ce20a439741
      kubectl: 26cfe667f110717f3cf58797507bb6aa4bdc5f2ede82c9f90e346b7f89e8f821
      kubelet: b9569f8aa79ede16eacad361b73909122d5b08a24e1a0b0160ba73c4948dd3b0
    local-path-provisioner v0.0.37:
      local-path-provisioner: 80de4627e958ac1d01ebec8493dd9fd1bf578c405e58e979451f601e5016dec6
    metallb v0.16.2:
      metallb-controller: f6032cf181a4186a20ee37c6a481326056bd36236e56c2ce40d8f3911370260c
      metallb-speaker: 548116ea6ba03109e626c57c7bb7568e38def902d614a7a70b600a4800986f48
    metrics-server v0.8.1:
      metrics-server: c2c4c067b4456e2a98f20905288bcc269e5791c2bc837b5726de98cb7c2538c6
    traefik v3.6.12:
      traefik: 92450f1e3885a08c1517f442fc57f2185890e2f1a4b4aa6aa0b767f47a419b28

go1.26.8 gcc 12.2.0 (9dea8d35b853):
  amd64:
    flannel v0.28.7:
      flanneld: 37fabd57e026f445334db95d71d6d47905a3f63ae684ff7d70f5283ebe973571

go1.26.8 gcc 12.2.0 (9dea8d35b853) libseccomp 2.6.0 (024c01f4d9ce):
  amd64:
    runc v1.5.2:
      runc: 475d854b40d112860ce3d803d7bd48f41ef2b18c65add9e44bc0d0b543ce9f1a

go1.26.8 gcc 12.2.0 (446c61908e38) libseccomp 2.6.0 (460072d4da83):
  arm64:
    runc v1.5.2:
      runc: e4fcc21ee53b16d548a184eea5c899142fe0a9835896f710db93a06bd3547d8d

go1.27.3:
  amd64:
    cni-plugins v1.9.1:
      bandwidth: 7ffe6d77441a6be7c5f3ec077b65515d15bc3359a147982f59c4421006fe4881
      bridge: 332a7ae87364a14afafab00bb1add6d8488fe46b309ccb900bc2885add360c23
      dhcp: b8c7145805eafd4f7b039e91026afaecd7667f95376d1e172b906fdb5f886c50
      dummy: a9947fb8412bdc4ff8d560694ae0583e4161cef48f1ecb1e6fed9f4224d373e3
      firewall: 31fdae0663d7b5d51aac53906e9b55edfa8b006ce3c4a04cfec3ac08ccedbc50
      host-device: 6e7f2c6d7d5a462ff2d8bfe74c96264c550c59839f65e338b0a9df3a0fe86b08
      host-local: b9b1cc6e778575cea2906116e3298e7dc4651233364a7b0f5481ac9ddc1f4fea
      ipvlan: 17907e921b14256861c9d21e2244a93f418fd9d7c3168010491442e38cb33a3a
      loopback: f7b577f433edff93603943eb4041970a981e0aff16085e153cd16285f377b0f6
      macvlan: 40200df7ecdbbd9c5544a92593bfb965419f9eb17751f0b79909500f34a6a56e
      portmap: a0aded5ca32d786d783de945cae3979859aa2f1ce9ee478729a51cf98983dd64
      ptp: 11710eb8d403993c9a6347757037ebf418e4feb1b4090474b980aee7f2ac9cbc
      sbr: 6e86a723b74196ada543c2ed2dfb63a624d3b93be07446e42e90afc3bde2369e
      static: fff666522d09aebeb0fc4dd96b6f670746f783ad79dec7f4c6a8fce4c3a05112
      tap: a3bc052570bd6090eb9cfe400d20d1d39400eeee9397ff1ed907155558e16340
      tuning: fa971240152722c47f1a99e65ad4381c618c6c6e19debf2b7091a1c1523df330
      vlan: ba33c0232b1e75012c22adc455776a7a6f756ff98ad703b005f5bd8f00ed9f07
      vrf: c8636d1868b3739dbeb06b5277c4e1c3409a8470622d337b4393fb89ed4ce1d8
    containerd v2.3.6:
      containerd: 2e765e65d045df9fbee66d226393251ed4585cffa35516561b1fd8b9e363ea96
      containerd-shim-runc-v2: 765caf45b124e3e40282f855c0e62b8571b9c3a36ddecf037d36c7479b49d16a
      ctr: 8de11a3bcb12ae54b9ca81ed05b7106fbbf8ee929082257138926a4a0c0155b3
    coredns v1.14.6:
      coredns: 949eacbd8a26ac429dc47bc9a30f74a3ac722831c4298c6a1cfaf7ea0a18c5f0
    cri-tools v1.36.0:
      crictl: 4272ab5fed4fdbcdfd1b163b232e8add54f37ef50d2da42a3157e5c5bf775471
    etcd v3.7.2:
      etcd: 895a504d77665a9a926a9c121b1592ced131eeff7345042e8e1ef11e8c692fb1
      etcdctl: 5883edb537a4927964d011df9887c154f08078c7e06508a91b54f6c603dfea00
      etcdutl: 8b34bfbc5ee98fa5ac42490130aba3ff84df3ffa35c55c860bd0b1f9545cf982
    kubernetes v1.37.1:
      kube-apiserver: 2141bf73aa07b1783a50c5b00d3750bb2a27983a9fa5f43bc348b0e6e1a6da16
      kube-controller-manager: 0283460bb1769548bdcef33f80805d16a92bbc7f84a4ee28e4a327c9dbb01473
      kube-proxy: 41015eb8fe52b9064e93f5ac5c559d34f8de05ce8d875763abad9a5cf888edd3
      kube-scheduler: a58c33bd1a76aa1b215ca91619648bfeebd7db71867f07403fe35001d5f6063a
      kubectl: 1b2ef8793b28e4fdd3cec9cc1c2702b4f8758d78c0d39dba1f513565408b8a83
      kubelet: f4c8cc5d866e5d3c08a212807fa554c8916d8f8bd77eaf489439fc12b80becea

go1.27.3 gcc 12.2.0 (9dea8d35b853):
  amd64:
    flannel v0.28.7:
      flanneld: e869b76e7ef2fff963a400a353791f9cbf00b5a88b14df5b67f00431cbf8d187

go1.27.3 gcc 12.2.0 (9dea8d35b853) libseccomp 2.6.0 (024c01f4d9ce):
  amd64:
    runc v1.5.2:
      runc: 1c898c721d3ab51e829f3711d95ff77d484fa9bda0a72aaa210cb72d737da2a5
