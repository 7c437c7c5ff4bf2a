"""CPython's tests of managers and pools, with `dsm_native.Manager` and `dsm_native.Pool`."""

import multiprocessing
import unittest
import unittest.mock

import ours

import dsm_native as dsm

theirs = ours.theirs("_test_multiprocessing")


class Managed(theirs.ManagerMixin):
    @classmethod
    def setUpClass(cls):
        cls.manager = dsm.Manager(ours.cluster)

    @classmethod
    def tearDownClass(cls):
        cls.manager.shutdown()


class ContainersTest(theirs._TestContainers, Managed, unittest.TestCase):
    pass


class ManagedPoolTest(theirs._TestPool, Managed, unittest.TestCase):
    pass


class PoolTest(theirs._TestPool, theirs.ProcessesMixin, unittest.TestCase):
    Pool = dsm.Pool


class TypesTest(theirs.TestSyncManagerTypes):
    manager_class = dsm.Manager


class PoolErrorsTest(theirs._TestPoolWorkerErrors, theirs.ProcessesMixin, unittest.TestCase):
    """Their pool is looked up in `multiprocessing` itself."""

    def setUp(self):
        self.enterContext(unittest.mock.patch.object(multiprocessing, "Pool", dsm.Pool))


class PoolLifetimeTest(theirs._TestPoolWorkerLifetime, PoolErrorsTest):
    pass
